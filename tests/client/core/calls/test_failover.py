"""Calls move away from frozen, deposed and cut-off nodes, and stay with a leader that is only slow."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from ostraka import errors
from ostraka.aio import Client
from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import NO_LEADER
from ostraka.v1.exchange_pb2 import Call, Command, Reply
from tests.client.core.calls.faulty_nodes import Faulty
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing

CALLS: dict[str, Callable[[Client], Awaitable[object]]] = {
    "put": lambda client: client.put("k", "v", timeout=600),
    "batch": lambda client: asyncio.gather(*(client.put(f"k{i}", "v", timeout=600) for i in range(5))),
    "delete": lambda client: client.delete(prefix="k", timeout=600),
    "get": lambda client: client.get("k", timeout=600),
    "count": lambda client: client.count(prefix="k", timeout=600),
    "transfer": lambda client: client.transfer_leader(1, "n3", timeout=600),
    "members": lambda client: client.members(timeout=600),
}


@pytest.mark.scaled
@pytest.mark.parametrize("election_s", [0.1, 1.3, 4.0])
@pytest.mark.parametrize("kind", CALLS)
def test_calls_complete_within_two_seconds_of_the_election(kind: str, election_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = Faulty(clock)
        async with await cluster.client() as client:
            cluster.freeze("n1")
            cluster.hold_calls("n2", "n3")  # Like older releases, they forward to the frozen leader and keep waiting.
            cluster.unanswered_methods.add("TransferLeader")
            calls = []
            for _ in cluster.nodes:  # Reads and administrative calls go to each node in turn.
                calls.append(asyncio.ensure_future(CALLS[kind](client)))
                await turns()
            await clock.sleep(election_s)
            cluster.elect("n2")
            await asyncio.gather(*calls)
            assert clock.now() <= max(election_s, 1.0) + 2.0

    check()


@virtual_time
async def test_a_session_is_registered_at_the_new_leader(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with client_of(cluster, clock) as client:
        await client.get("k")
        await turns()
        cluster.freeze("n1")
        cluster.elect("n2")
        await client.put("k", "v", timeout=600)
        assert clock.now() < 2.0
    assert len(cluster.named("n1").greetings) == 1


@virtual_time
async def test_a_write_that_the_frozen_leader_had_committed_is_applied_once(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:

        def commit_and_freeze(call: Call) -> Reply | None:
            cluster.named("n1").serve(call)
            cluster.freeze("n1")
            cluster.elect("n2")
            return None

        cluster.named("n1").behaviour = commit_and_freeze
        await client.put("k", "v", timeout=600)
    first, second = cluster.puts_of(b"k")
    assert first == second
    assert cluster.data[b"k"].version == 1


@virtual_time
async def test_an_abandoned_write_stays_unknown_if_later_attempts_are_rejected(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.freeze("n1")
        cluster.leader = None
        with pytest.raises(errors.OutcomeUnknown):
            await client.put("k", "v", timeout=10)
    assert len(cluster.puts_of(b"k")) > 1


@virtual_time
async def test_an_abandoned_transfer_stays_unknown_if_the_next_attempt_is_rejected(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.unanswered_methods.add("TransferLeader")
        transfer = asyncio.create_task(client.transfer_leader(1, "n3", timeout=600))
        await turns()
        cluster.elect("n2")
        cluster.fails = to_wire(Status.INVALID_ARGUMENT, "rejected", surely_not_done=True)
        with pytest.raises(errors.OutcomeUnknown, match="rejected"):
            await transfer


@virtual_time
async def test_cancelling_an_administrative_call_is_not_taken_for_a_failover(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.unanswered_methods.add("Members")
        call = asyncio.create_task(client.members(timeout=600))
        await clock.sleep(5.0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call


@virtual_time
async def test_a_split_in_the_middle_is_never_repeated(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.unanswered_methods.add("Split")
        split = asyncio.create_task(client.split(shard=1, timeout=30))
        await turns()
        cluster.freeze("n1")
        cluster.elect("n2")
        with pytest.raises(errors.OutcomeUnknown, match="deadline exceeded"):
            await split


@pytest.mark.deep
@pytest.mark.parametrize("is_direct", [True, False])
def test_a_slow_leader_gets_each_write_once(is_direct: bool) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = Faulty(clock)
        async with await cluster.client() as client:
            if not is_direct:
                cluster.aliases["a1:1"] = "nowhere:1"
                cluster.named("n1").streams[0].break_off()
            cluster.hold_calls("n1", "n2", "n3")
            writes = []
            for number in range(100):
                writes.append(asyncio.create_task(client.put(f"k{number}", "v", timeout=10)))
                await clock.sleep(0.1)
            outcomes = await asyncio.gather(*writes, return_exceptions=True)
            assert {type(outcome) for outcome in outcomes} == {errors.OutcomeUnknown}
            assert [len(cluster.puts_of(b"k%d" % number)) for number in range(100)] == [1] * 100

    check()


@pytest.mark.parametrize("fault", ["down", "frozen"])
@pytest.mark.parametrize("kind", ["get", "count"])
@virtual_time
async def test_a_slow_read_is_not_repeated_while_another_node_is_down(
    clock: VirtualClock, kind: str, fault: str
) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.hold_calls("n1", "n2")
        if fault == "down":
            cluster.named("n3").die()
        else:
            cluster.freeze("n3")

        for key in b"k1", b"k2", b"k3":  # The reads begin at different nodes.
            cluster.queries.clear()
            before = len(cluster.commands)
            with pytest.raises(errors.Retryable):
                await (client.get(key, timeout=20) if kind == "get" else client.count(prefix=key, timeout=20))

            attempts = [each for each in cluster.commands if key in (each.get.key, each.range.key)]
            assert 1 <= len(attempts) <= 3, "each node may get the read once"
            assert len(cluster.commands) - before + cluster.queries.total() < 5 * 20, "too many probes"


@virtual_time
async def test_a_read_stays_at_a_silent_node_if_the_others_are_down_or_reject_reads(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.named("n2").behaviour = failing(Status.UNAVAILABLE, NO_LEADER)
        cluster.named("n3").die()
        for _ in range(10):  # The client learns that only n1 serves reads.
            await client.get("other")

        cluster.freeze("n1")
        with pytest.raises(errors.Retryable):
            await client.count(prefix="k", timeout=10)
        assert sum(command.range.key == b"k" for command in cluster.commands) == 1


@virtual_time
async def test_the_number_of_queries_does_not_depend_on_the_number_of_overdue_calls(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.hold_calls("n1")
        writes = [asyncio.create_task(client.put(f"k{i}", "v", prev=True, timeout=11)) for i in range(200)]
        await clock.sleep(9.9)  # The periodic refresh follows at 10 s.
        assert cluster.queries == {"a1:1": 10}
        await asyncio.gather(*writes, return_exceptions=True)


@virtual_time
async def test_a_write_leaves_a_cut_off_node_that_holds_it(clock: VirtualClock) -> None:
    """Released nodes hold a write until its deadline while they know no leader."""
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.elect("n2")
        cluster.hold_calls("n1")
        cluster.leaderless.add("a1:1")
        await client.put("k", "v", timeout=600)
        assert clock.now() < 1.5


@virtual_time
async def test_a_write_leaves_a_cut_off_follower_although_the_leader_has_not_changed(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.aliases["a1:1"] = "nowhere:1"
        cluster.named("n1").streams[0].break_off()
        cluster.hold_calls("n2")
        cluster.leaderless.add("a2:1")
        for _ in range(4):
            await client.put("k", "v", timeout=600)
        assert cluster.named("n2").calls
        assert clock.now() < 10.0


@virtual_time
async def test_a_leader_that_only_the_client_cannot_reach_is_used_through_a_follower(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.freeze("n1")  # The other nodes keep serving in its name.
        await client.put("k", "v", timeout=600)
        assert clock.now() < 2.0


@virtual_time
async def test_a_large_write_has_time_to_cross_a_slow_link(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.freeze("n1")
        await client.put("k", bytes(500_000), timeout=600)
        assert 5.0 < clock.now() < 8.0


@pytest.mark.parametrize("size", [1, 3])
def test_a_call_states_whether_the_client_can_try_another_node(size: int) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = FakeCluster(size)
        async with client_of(cluster, clock) as client:
            await client.put("k", "v")
        assert [call.elsewhere for call in cluster.named("n1").calls] == [size > 1]

    check()


@virtual_time
async def test_a_long_poll_is_checked_rarely_and_follows_the_leader(clock: VirtualClock) -> None:
    cluster = Faulty(clock)
    async with await cluster.client() as client:
        cluster.hold_calls("n1", "n2")
        command = Command()
        command.wait.name = b"lock"
        wait = asyncio.create_task(
            client._core.caller.call(command.SerializeToString(), b"lock", write=False, timeout=20)
        )
        await clock.sleep(8.1)  # This ends before the periodic refresh.
        assert cluster.queries == {"a1:1": 4}
        cluster.freeze("n1")
        cluster.leader = "n2"
        await clock.sleep(2.5)
        assert [call.command for call in cluster.named("n2").calls] == [command]
        wait.cancel()
