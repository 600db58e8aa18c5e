"""Writes are resent until their outcome is known, are applied once, and are reported truthfully."""

import asyncio

import pytest

from ostraka import errors
from ostraka._core.calls import write_sessions
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.cluster_pb2 import Member, Shard
from ostraka.v1.exchange_pb2 import Call, Command, Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, FakeNode, client_of
from tests.rigs.transport.replies import Behaviour, failing, silent


def script(node: FakeNode, *behaviours: Behaviour) -> None:
    """Make the node use each behaviour for one call, and then serve calls normally."""
    left = iter(behaviours)
    node.behaviour = lambda call: next(left, node.serve)(call)


def lost(node: FakeNode) -> Behaviour:
    """Return a behaviour that applies the write but reports an unknown outcome."""

    def behaviour(call: Call) -> Reply:
        node.serve(call)
        return in_doubt(call)

    return behaviour


in_doubt = failing(Status.UNAVAILABLE, pb.NO_LEADER, surely_not_done=False)
expired = failing(Status.NOT_FOUND, pb.EXPIRED)


def answer_lost(call: Call) -> Reply:
    return Reply(error=to_wire(Status.UNKNOWN, "as scripted", reason=pb.ANSWER_LOST))


def numbers(node: FakeNode) -> list[tuple[int, int]]:
    return [(call.command.sequence, call.command.answered_below) for call in node.calls]


@virtual_time
async def test_concurrent_writes_wait_for_one_registration(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        await asyncio.gather(*(client.put(f"k{i}", "v", prev=True) for i in range(20)))
        assert len(node.greetings) == 1
        assert {call.command.client for call in node.calls} == {node.greetings[0].register.client}
        assert numbers(node) == [(sequence, 1) for sequence in range(1, 21)]
        await client.put("k", "v")
        assert numbers(node)[-1] == (21, 21)


@pytest.mark.parametrize("shard", [1, 8], ids=["the node's layout is outdated", "the client's layout is outdated"])
@virtual_time
async def test_a_write_continues_if_a_node_does_not_know_the_shard_of_its_session(clock, shard):
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        await client.get("k")
        await turns()
        members = [Member(node=node.name, client_address=node.address)]
        client._core.caller.router.update(members, [Shard(shard=shard, leader_node=node.name)], 1)
        node.greets = False
        script(node, failing(Status.NOT_FOUND, pb.NO_SUCH_SHARD))

        await client.put("k", "v")
        assert [each.register.shard for each in node.greetings] == [shard, 1]


@virtual_time
async def test_reads_do_not_register_a_session(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.get("k")
    assert cluster.nodes[0].greetings == []


@virtual_time
async def test_closing_a_client_closes_its_session(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        assert len(cluster.sessions) == 1
    assert cluster.sessions == {}


@pytest.mark.parametrize("greets", [True, False], ids=["write in flight", "silent node"])
def test_closing_is_not_delayed_by_a_silent_node(greets: bool) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = FakeCluster(1)
        client = client_of(cluster, clock)
        await client.put("k", "v")
        cluster.nodes[0].behaviour, cluster.nodes[0].greets = silent, greets
        write = asyncio.create_task(client.put("k", "v")) if greets else None
        await turns()
        began = clock.now()
        await client.close()
        assert clock.now() - began <= (0.0 if greets else write_sessions.CLOSE_TIMEOUT_S + 0.01)
        if write is not None:
            with pytest.raises(errors.OutcomeUnknown):
                await write

    check()


@virtual_time
async def test_a_write_is_resent_unchanged_after_a_lost_response(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        script(node, lost(node), in_doubt)
        assert (await client.put("k", "v")).revision == 2
        assert cluster.revision == 2
    assert len({call.command.SerializeToString() for call in node.calls}) == 1 and len(node.calls) == 3


@virtual_time
async def test_a_write_still_in_doubt_at_its_deadline_has_an_unknown_outcome(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        cluster.nodes[0].behaviour = in_doubt
        with pytest.raises(errors.OutcomeUnknown, match="no leader: as scripted"):
            await client.put("k", "v", timeout=2.0)
        assert 1.5 < clock.now() <= 2.0


@pytest.mark.parametrize(
    "later",
    [
        expired,
        failing(Status.INVALID_ARGUMENT, pb.INVALID),
        failing(Status.RESOURCE_EXHAUSTED, pb.OVERLOADED),
        failing(Status.UNAVAILABLE, pb.NO_LEADER),
        failing(Status.DEADLINE_EXCEEDED, pb.DEADLINE),
        silent,
    ],
    ids=["expired", "invalid", "overloaded", "no leader", "deadline", "silent"],
)
def test_errors_of_later_attempts_do_not_resolve_a_write_in_doubt(later: Behaviour) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = FakeCluster(1)
        (node,) = cluster.nodes
        async with client_of(cluster, clock) as client:
            script(node, lost(node), *[later] * 1000)
            with pytest.raises(errors.OutcomeUnknown):
                await client.put("k", "v")
            assert clock.now() <= 5.0
        assert cluster.revision == 2

    check()


@virtual_time
async def test_a_write_in_doubt_is_repeated_after_a_node_has_reported_a_lower_feature_level(clock):
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        script(node, lost(node), failing(Status.FAILED_PRECONDITION, pb.NOT_UPGRADED))
        assert (await client.put("k", "v")).revision == cluster.revision == 2


@virtual_time
async def test_answer_lost_resolves_a_write_in_doubt(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        script(node, lost(node), answer_lost)
        with pytest.raises(errors.AnswerLost, match="as scripted"):
            await client.put("k", "v")


@virtual_time
async def test_an_evicted_client_registers_again_and_continues(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        cluster.sessions.clear()
        await asyncio.gather(*(client.put(f"k{i}", "v") for i in range(5)))
        assert len(node.greetings) == 2
        assert len({command.register.client for command in node.greetings}) == 2
    assert cluster.revision == 7
    assert clock.now() == 0.0


@virtual_time
async def test_an_id_whose_registration_is_in_doubt_is_never_used(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    node.greets = False
    script(node, lost(node), failing(Status.UNAVAILABLE, pb.NO_LEADER))
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        ids = [command.register.client for command in node.greetings]
        assert ids[0] != ids[1] == ids[2]  # An ID whose registration was definitely not applied may be reused.
        assert node.calls[-1].command.client == ids[2]


@virtual_time
async def test_a_write_whose_registration_fails_is_definitely_not_applied(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.nodes[0].behaviour, cluster.nodes[0].greets = silent, False
    async with client_of(cluster, clock) as client:
        waits = [asyncio.create_task(client.put("k", "v", timeout=timeout)) for timeout in (1.0, 1.1, 2.0)]
        for wait, timeout in zip(waits, (1.0, 1.1, 2.0), strict=True):
            with pytest.raises(errors.DeadlineExceeded, match="no response in time"):
                await wait
            assert clock.now() <= timeout + 0.01


@virtual_time
async def test_retries_of_registrations_in_doubt_are_rate_limited(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.nodes[0].behaviour, cluster.nodes[0].greets = in_doubt, False
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.DeadlineExceeded, match="could not be registered"):
            await client.put("k", "v", timeout=1.0)
    attempts = len(cluster.nodes[0].greetings)
    assert 1 < attempts <= 1.0 / write_sessions.REGISTER_PAUSE_S + 1


@virtual_time
async def test_sequence_numbers_of_cancelled_and_timed_out_calls_are_released(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        script(node, silent, in_doubt, silent)
        cancelled = asyncio.create_task(client.put("1", "v"))
        timed_out = asyncio.create_task(client.put("2", "v", timeout=0.5))
        await turns(20)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        with pytest.raises(errors.OutcomeUnknown):
            await timed_out
        await client.put("3", "v")
    assert numbers(node)[-1] == (3, 3)


@pytest.mark.deep
@virtual_time
async def test_a_call_that_hangs_does_not_hold_up_the_others(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    (node,) = cluster.nodes
    async with client_of(cluster, clock) as client:
        await client.put("first", "v")
        script(node, silent)
        hangs = asyncio.create_task(client.put("hangs", "v"))
        await turns()
        for i in range(write_sessions.SPAN_MAX + 10):
            await client.put(f"k{i % 10}", "v")
        assert len(node.greetings) == 2
        assert max(sequence - below for sequence, below in numbers(node)) < write_sessions.SPAN_MAX
        assert clock.now() == 0.0
        hangs.cancel()


class TestNumbers:
    """The sequence numbers of one session."""

    def numbered(self, session: write_sessions.WriteSession) -> tuple[int, int]:
        command = Command()
        session.number(command)
        assert command.client == session.client
        return command.sequence, command.answered_below

    def test_answered_below_is_the_lowest_sequence_number_in_use(self) -> None:
        session = write_sessions.WriteSession(7, 1, b"k")
        assert [self.numbered(session) for _ in range(4)] == [(1, 1), (2, 1), (3, 1), (4, 1)]
        session.end(3)
        session.end(1)
        assert self.numbered(session) == (5, 2)
        session.end(2)
        assert self.numbered(session) == (6, 4)
        for sequence in (4, 5, 6):
            assert not session.is_idle
            session.end(sequence)
        assert session.is_idle
