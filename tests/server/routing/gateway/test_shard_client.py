"""Calls that leave the node: where they are sent, which replies reach the caller, and which calls are sent again.

The node in these tests has no replicas. The tests fill its routing table directly.
"""

import asyncio

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.routing.gateway.gateway import PARKED_RETRY_S
from ostraka_server.routing.gateway.routing import Shard, ShardDescriptor
from ostraka_server.routing.gateway.shard_client import REDIRECTS_MAX
from ostraka_server.wire.replica_pb2 import Request
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.base import Node, hosting
from tests.server.replica.shard.calls import get, local_get, put

DONE = Reply(put={})
STAGE = Command(stage={"start": b"a", "end": b"z"})


class Forwarder(Node):
    """Node n1, which at first knows n2 as the leader of the only shard."""

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__(clock)
        self.sent = self.others.forwarded
        self.open_gateway(hosting({}))
        assert self.gateway.backend is not None
        self.shards = self.gateway.backend.shards
        self.learn("n2")

    def learn(self, leader: str | None, shard: int = 1, start: bytes = b"") -> None:
        self.shards.table.update(ShardDescriptor(Shard(shard, shard, start, b""), 1, ("n2", "n3", "n4"), leader))

    def submit(self, command: Command, timeout_ms: int = 60_000, **flags: bool) -> list[Reply]:
        self.last_call, replies = self.submit_call(command, timeout_ms, **flags)
        return replies

    @property
    def route(self) -> list[tuple[str, bool]]:
        return [(each.node, each.relay) for each in self.sent]


def outcome(replies: list[Reply]) -> tuple[Reason.ValueType, bool]:
    (reply,) = replies
    return reply.error.detail.reason, reply.error.detail.surely_not_done


def redirect(leader: str) -> Reply:
    return errors.not_leader(1, leader, "")


@virtual_time
async def test_the_leaders_reply_reaches_the_caller(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    for reply in (DONE, errors.invalid("no"), errors.overloaded("it")):
        replies = node.submit(put())
        node.sent[-1].reply(reply)
        assert replies == [reply]
    assert node.route == [("n2", False)] * 3
    assert (node.gateway.forwarded_calls, node.gateway.in_flight) == (3, 0)


@virtual_time
async def test_after_a_lost_connection_only_reads_and_unsent_writes_are_sent_again(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write, unsent, read = node.submit(put(b"a")), node.submit(put(b"b")), node.submit(get())
    for sent, was_sent in zip(node.sent, (True, False, True), strict=True):
        sent.reply(errors.connection_lost("n2", surely_not_done=not was_sent))
    await clock.sleep(1.0)
    assert outcome(write) == (Reason.NO_LEADER, False)
    assert [each.call.parsed for each in node.sent[3:]] == [put(b"b"), get()]
    assert not unsent and not read


@virtual_time
async def test_a_call_waits_for_a_connection_unless_its_caller_can_try_another_node(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    node.others.disconnected = {"n2"}
    waiting, redirected = node.submit(put()), node.submit(put(), prefers_other_node=True)
    await clock.sleep(1.0)
    assert outcome(redirected) == (Reason.NO_LEADER, True)
    node.others.disconnected = set()
    await clock.sleep(PARKED_RETRY_S)
    assert len(node.sent) == 1 and not waiting


@virtual_time
async def test_a_timeout_says_whether_the_request_left_the_node(clock: VirtualClock) -> None:
    for has_written in (True, False):
        node = Forwarder(clock)
        node.others.has_written = has_written
        replies = node.submit(put(), 2000)
        await clock.sleep(2.1)
        assert outcome(replies) == (Reason.DEADLINE, not has_written)
        assert [each.is_cancelled for each in node.sent] == [True]


@virtual_time
async def test_a_cancellation_reaches_the_leader_and_the_outcome_stays_unknown(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    other, cancelled = node.submit(put()), node.submit(put())
    assert node.last_call is not None
    node.gateway.cancel(node.last_call)
    assert [each.is_cancelled for each in node.sent] == [False, True]
    assert (cancelled[0].error.code, cancelled[0].error.detail.surely_not_done) == (Status.CANCELLED, False)
    assert not other


@virtual_time
async def test_calls_to_a_frozen_leader_end_soon_after_another_is_elected(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write, read = node.submit(put()), node.submit(get())
    for leader in ("n2", None):
        node.learn(leader)
        await clock.sleep(10.0)
        assert not write and len(node.sent) == 2, "a slow leader or an election must not abandon the calls"
    node.learn("n3")
    await clock.sleep(1.1)
    assert outcome(write) == (Reason.NO_LEADER, False)
    assert "n3 has become the leader" in write[0].error.message
    assert [(each.node, each.call.parsed) for each in node.sent[2:]] == [("n3", get())]
    assert not read


@virtual_time
async def test_a_route_is_forgotten_after_its_last_call_was_abandoned(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write = node.submit(put())
    node.learn("n3")
    await clock.sleep(2.0)
    assert write
    assert not node.gateway.backend.shards._routes


@virtual_time
async def test_a_former_leader_has_time_to_report_the_outcome(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write = node.submit(put())
    await clock.sleep(2.0)
    node.learn("n3")
    await clock.sleep(0.6)
    node.sent[0].reply(DONE)
    assert write == [DONE]


@virtual_time
async def test_a_call_follows_a_redirect_immediately_and_stays_with_the_named_leader(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write = node.submit(put())
    node.sent[0].reply(redirect("n3"))
    assert node.route == [("n2", False), ("n3", False)]
    node.learn("n3")
    await clock.sleep(5.0)
    node.sent[1].reply(DONE)
    assert write == [DONE]


@virtual_time
async def test_redirects_in_a_circle_or_to_an_unusable_node_are_not_followed(clock: VirtualClock) -> None:
    for named, requests in (("n2", 1 + REDIRECTS_MAX), ("n9", 1), ("n1", 1)):
        node = Forwarder(clock)
        node.submit(put())
        for sent in node.sent:
            sent.reply(redirect(named))
        assert (len(node.sent), node.gateway.parked) == (requests, 1)


@virtual_time
async def test_a_leader_behind_a_broken_link_is_reached_through_a_relay(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    node.others.relays_to = {"n2": ["n3"]}
    write = node.submit(put())
    assert node.route == [("n3", True)]
    await clock.sleep(5.0)
    node.sent[0].reply(DONE)
    assert write == [DONE]


@virtual_time
async def test_a_node_that_knows_no_leader_tries_each_relay(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    node.learn(None)
    node.others.relays_to = {None: ["n3", "n4"]}
    node.submit(put())
    node.sent[0].reply(errors.no_leader(1))
    await clock.sleep(PARKED_RETRY_S)
    assert sorted(node.route) == [("n3", True), ("n4", True)]


@virtual_time
async def test_calls_on_a_link_that_fails_silently_move_to_a_relay(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    write, read = node.submit(put()), node.submit(get())
    node.others.relays_to = {"n2": ["n3"]}
    await clock.sleep(1.1)
    assert outcome(write) == (Reason.NO_LEADER, False)
    assert [(each.node, each.call.parsed) for each in node.sent[2:]] == [("n3", get())]
    assert not read


@virtual_time
async def test_a_relay_forwards_only_directly(clock: VirtualClock) -> None:
    for command in (put(), STAGE):
        node, replies = Forwarder(clock), list[Reply]()
        node.others.relays_to = {"n2": ["n3"], None: ["n3"]}
        request = Request(command=command.SerializeToString(), internal=command is STAGE, relay=True)
        node.gateway.serve(request, replies.append)
        assert node.route == [("n2", False)]
        node.others.disconnected = {"n2"}
        node.gateway.serve(request, replies.append)
        assert outcome(replies) == (Reason.NO_LEADER, True)
        assert len(node.sent) == 1


@virtual_time
async def test_only_steps_of_two_phase_commit_bypass_admission(clock: VirtualClock) -> None:
    node, replies = Forwarder(clock), list[Reply]()
    await node.gateway.close()
    for command, internal in ((STAGE, True), (put(), True), (put(), False)):
        node.gateway.serve(Request(command=command.SerializeToString(), internal=internal), replies.append)
    assert [each.error.detail.reason for each in replies] == [Reason.NOT_LEADER, Reason.INVALID, Reason.SHUTTING_DOWN]


@virtual_time
async def test_a_step_waits_for_a_leader_and_is_cancelled_with_its_task(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    node.learn(None)
    task = asyncio.create_task(node.shards.request(STAGE, 10.0))
    await clock.sleep(1.0)
    node.learn("n3")
    task.cancel()
    await turns()
    assert [(each.node, each.is_cancelled) for each in node.sent] == [("n3", True)]
    assert node.gateway.forwarded_calls == 0


@virtual_time
async def test_a_step_whose_keys_were_split_returns_to_its_coordinator(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    task = asyncio.create_task(node.shards.request(STAGE, 10.0))
    await turns()
    node.learn("n3", 2, b"m")
    node.sent[0].reply(errors.wrong_shard("split"))
    assert outcome([await task]) == (Reason.WRONG_SHARD, True)


@virtual_time
async def test_without_a_leader_a_serializable_read_goes_to_the_connected_voters_in_turn(clock: VirtualClock) -> None:
    node = Forwarder(clock)
    node.learn(None)
    node.others.disconnected.add("n2")
    node.submit(get())
    assert not node.sent
    for _ in range(3):
        replies = node.submit(local_get())
        node.sent[-1].reply(Reply(get={}))
        assert replies == [Reply(get={})]
    assert {name for name, _ in node.route} == {"n3", "n4"}
