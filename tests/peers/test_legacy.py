"""Requests to and from nodes below feature level 10. `tests/e2e` runs the same paths against the real releases."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from unittest.mock import Mock

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.conditions import can_retry_elsewhere
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.gateway.shard_client import Cancel
from ostraka_server.membership.directory import NodeRecord
from ostraka_server.paxos.formation import Announcement, FormationStage, Identity
from ostraka_server.peers.admission.member_levels import SupportedLevel
from ostraka_server.peers.legacy import ERRAND_TIMEOUT_S, LegacyAdapter
from ostraka_server.wire.replica_pb2 import Message
from tests.client.calls.networks import Distant
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import silent
from tests.shard.calls import RecordedCall, put

MEMBERS = tuple(Identity(f"n{i}", ((0, 10 * i), (1, 10 * i + 1))) for i in (1, 2, 3))
STAGE = Command(stage={"start": b"a", "end": b"b"})
STAGED = Reply(stage={"slot": 7})


class Node:
    """Node n3. Node n1 runs the release of level 9, and n2 runs this one."""

    def __init__(self, clock: VirtualClock, cluster: FakeCluster | None = None, seed: int = 1) -> None:
        self.cluster = cluster or FakeCluster()
        self.cluster.id = cluster_id(MEMBERS)
        self.old = self.cluster.named("n1")
        self.peers, handshake = Mock(), Mock(announcement=Announcement(MEMBERS[2], FormationStage.STARTED, MEMBERS))
        handshake.levels.known = {"n1": SupportedLevel(9, 0.0), "n2": SupportedLevel(10, 0.0)}
        self.adapter = LegacyAdapter(self.peers, handshake, self.cluster, {"n1": "a1:1"}, clock, Random(seed))
        self.delivered: list[bytes] = []

    def send(self, command: Command, node: str = "n1") -> tuple[list[Reply], Cancel]:
        replies: list[Reply] = []
        cancel = self.adapter.send(node, RecordedCall(command), replies.append, relay=False)
        assert cancel is not None
        return replies, cancel

    def receive(self, *messages: Message) -> None:
        def deliver(peer: NodeRecord, rest: Sequence[bytes]) -> None:
            self.delivered += rest

        self.adapter.receive(deliver, NodeRecord(11, 10, "n1"), [each.SerializeToString() for each in messages])

    @property
    def last_message(self) -> Message:
        return Message.FromString(self.peers.send.call_args.args[1][0])


@virtual_time
async def test_only_an_older_node_is_reached_through_its_client_port(clock: VirtualClock) -> None:
    node = Node(clock)
    node.send(put(b"new"), "n2")
    replies, _ = node.send(put(b"old"))
    await turns(20)
    assert [each.args[0] for each in node.peers.request.call_args_list] == ["n2"]
    assert [(call.command, call.forwarded) for call in node.old.calls] == [(put(b"old"), True)]
    assert replies[0].HasField("put")
    await node.adapter.close()


@virtual_time
async def test_a_broken_stream_leaves_a_sent_write_unknown_and_an_unsent_one_safe(clock: VirtualClock) -> None:
    node = Node(clock)
    node.old.behaviour = silent
    sent, _ = node.send(put())
    await turns(20)
    node.old.die()
    await turns(20)
    unsent, _ = node.send(put())
    await turns(20)
    details = [reply.error.detail for reply in sent + unsent]
    assert [(each.reason, each.surely_not_done) for each in details] == [(Reason.NO_LEADER, s) for s in (False, True)]
    await node.adapter.close()


@virtual_time
async def test_a_cancellation_reaches_the_client_port(clock: VirtualClock) -> None:
    node = Node(clock)
    node.old.behaviour = silent
    sent, cancel_sent = node.send(put(b"sent"))
    await turns(20)
    unsent, cancel_unsent = node.send(put(b"unsent"))
    assert (cancel_sent(), cancel_unsent()) == (True, False)
    await turns(20)
    assert [call.id for call in node.old.calls] == node.old.cancelled != []
    await node.adapter.close()
    assert not sent and not unsent


@virtual_time
async def test_retries_succeed_over_a_connection_that_is_slow_to_open(clock: VirtualClock) -> None:
    node = Node(clock, Distant(clock, 1, 5.0))
    for _ in range(6):
        replies, _ = node.send(put())
        await clock.sleep(1.05)
        if not can_retry_elsewhere(replies[0], is_read=False):
            break
    assert replies[0].HasField("put") and node.cluster.commands == [put()]
    await node.adapter.close()


def test_nothing_is_forwarded_to_another_cluster_and_the_cause_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        node = Node(clock)
        node.cluster.id += 1
        for _ in range(2):
            replies, _ = node.send(put())
            await turns(20)
            assert can_retry_elsewhere(replies[0], is_read=False)
        assert not node.old.frames
        await node.adapter.close()

    check()
    (record,) = caplog.records
    assert "belongs to another cluster" in str(vars(record))


@virtual_time
async def test_step_is_sent_as_a_legacy_message_and_gets_only_its_own_reply(clock: VirtualClock) -> None:
    earlier, node = Node(clock, seed=2), Node(clock)
    earlier.send(STAGE)
    replies, _ = node.send(STAGE)
    sent = node.last_message
    assert (sent.group, sent.sender, sent.receiver, sent.errand.command) == (0, 30, 10, STAGE.SerializeToString())
    node.receive(Message(errand_done={"nonce": earlier.last_message.errand.nonce, "reply": b""}))
    done = Message(errand_done={"nonce": sent.errand.nonce, "reply": STAGED.SerializeToString()})
    node.receive(done, done)
    assert (replies, node.delivered) == ([STAGED], [])


@virtual_time
async def test_lost_legacy_request_ends_with_an_unknown_outcome(clock: VirtualClock) -> None:
    replies, _ = Node(clock).send(STAGE)
    await clock.sleep(ERRAND_TIMEOUT_S)
    assert not replies
    await clock.sleep(0.2)
    assert replies[0].HasField("error") and not replies[0].error.detail.surely_not_done


@virtual_time
async def test_incoming_legacy_request_is_served_and_other_messages_reach_the_driver(clock: VirtualClock) -> None:
    node, heartbeat = Node(clock), Message(heartbeat={"nonce": 1})
    node.receive(heartbeat, Message(errand={"nonce": 5, "command": STAGE.SerializeToString(), "timeout_ms": 900}))
    request, on_reply = node.peers.serve.call_args.args
    assert (request.command, request.timeout_ms, request.internal) == (STAGE.SerializeToString(), 900, True)
    on_reply(STAGED)
    assert (node.last_message.errand_done.nonce, node.last_message.errand_done.reply) == (5, STAGED.SerializeToString())
    assert node.delivered == [heartbeat.SerializeToString()]
