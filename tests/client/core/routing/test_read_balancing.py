"""The balancer distributes reads over all nodes, and writes go to the leader."""

import asyncio
import random
from collections.abc import Sequence

import pytest

from ostraka import errors
from ostraka._core.routing.policies import RUN_READS
from ostraka._transport.connection import CONNECT_TIMEOUT_S
from ostraka.aio import Client
from ostraka.balancing import Endpoint
from ostraka.v1.common_pb2 import COMPACTED, FUTURE_REVISION, INVALID, NO_LEADER, NOT_UPGRADED, TOO_LARGE
from ostraka.v1.exchange_pb2 import Call, Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import failing, silent


async def connected_client(cluster: FakeCluster, clock: VirtualClock, **options: object) -> Client:
    """A client that knows all nodes."""
    client = Client("a1:1", _transport=cluster, _clock=clock, _random=random.Random(1), **options)
    await client.put("k", "v")
    await turns()
    for node in cluster.nodes:
        node.frames.clear()
    return client


def call_counts(cluster: FakeCluster) -> list[int]:
    return [len(node.calls) for node in cluster.nodes]


async def read(client: Client, count: int = 60, **options: object) -> None:
    for _ in range(count):
        await client.get("k", **options)


@pytest.mark.deep
@pytest.mark.parametrize("options", [{}, {"serializable": True}, {"max_staleness": 1.0}], ids=str)
@pytest.mark.parametrize(("balancer", "expected"), [("round_robin", [20, 20, 20]), ({"a1:1": 4}, [40, 10, 10])])
def test_reads_are_distributed(options: dict, balancer: object, expected: list[int]) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        cluster = FakeCluster()
        async with await connected_client(cluster, clock, balancer=balancer) as client:
            await read(client, **options)
            assert call_counts(cluster) == expected
            async for _ in client.range("a", "z"):
                pass
            assert sum(call_counts(cluster)) == 61

    scenario()


@virtual_time
async def test_the_weighted_reads_of_a_lone_caller_are_distributed_in_runs(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock, balancer="weighted") as client:
        await read(client, 3 + RUN_READS)  # Each node is measured first.
        assert sorted(call_counts(cluster)) == [1, 1, 1 + RUN_READS]
        await read(client, 2 * RUN_READS)
        assert call_counts(cluster) == [1 + RUN_READS] * 3


@virtual_time
async def test_writes_go_to_the_leader_whatever_the_balancer(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock, balancer={"a2:1": 100}) as client:
        for _ in range(10):
            await client.put("k", "v")
        assert call_counts(cluster) == [10, 0, 0]


@virtual_time
async def test_a_custom_policy_is_used(clock: VirtualClock) -> None:
    class Last:
        def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
            return max(endpoints, key=lambda each: each.node)

    cluster = FakeCluster()
    async with await connected_client(cluster, clock, balancer=Last()) as client:
        await read(client, 5)
        assert call_counts(cluster) == [0, 0, 5]
        assert repr(client.balancer) == "<balancing a1:1: 0, a2:1: 0, a3:1: 5>"


@virtual_time
async def test_weights_apply_to_nodes_that_advertise_other_addresses(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.aliases = {"here:1": "a2:1"}
    async with await connected_client(cluster, clock, balancer="round_robin", weights={"here:1": 4}) as client:
        await read(client)
        assert call_counts(cluster) == [10, 40, 10]


@pytest.mark.deep
@virtual_time
async def test_a_dead_node_gets_only_probes_until_it_recovers(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    third = cluster.named("n3")
    async with await connected_client(cluster, clock, balancer="round_robin") as client:
        third.die()
        await read(client, 10)
        (state,) = [each for each in client.balancer.snapshot() if each.node == "n3"]
        assert (state.state, state.ejections) == ("ejected", 1) and "refused" in state.why
        tried = third.opened
        for _ in range(300):
            await read(client, 1)
            await clock.sleep(0.1)
        assert 2 <= third.opened - tried <= 8, "probes must back off over the 30 s"
        third.up = True
        for _ in range(130):
            await read(client, 1)
            await clock.sleep(0.1)
        third.frames.clear()
        await read(client, 30)
        assert len(third.calls) == 10


@virtual_time
async def test_a_node_without_a_leader_is_avoided(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.named("n2").behaviour = failing(errors.Status.UNAVAILABLE, NO_LEADER)
    async with await connected_client(cluster, clock) as client:
        await read(client, 30)
        assert len(cluster.named("n2").calls) == 1


@virtual_time
async def test_a_hung_read_is_retried_on_another_node_and_the_silent_node_is_avoided(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        second = cluster.named("n2")
        second.behaviour = silent
        began = clock.now()
        await read(client, 30)
        assert clock.now() - began == pytest.approx(1.0)
        assert len(second.calls) == 1 and second.cancelled == [second.calls[0].id]


@virtual_time
async def test_an_unusually_slow_read_is_hedged_on_a_second_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock, hedge=True) as client:
        await read(client, 300)
        await clock.sleep(2)
        await read(client, 3)
        await clock.sleep(1)
        cluster.named("n2").behaviour = silent
        began = clock.now()
        await read(client, 3)
        assert clock.now() - began < 0.02


@pytest.mark.parametrize(
    ("reason", "raised"),
    [
        (COMPACTED, errors.Compacted),
        (INVALID, errors.InvalidRequest),
        (TOO_LARGE, errors.TooLarge),
        (FUTURE_REVISION, errors.FutureRevision),
        (NOT_UPGRADED, errors.NotUpgraded),
    ],
)
def test_the_rejection_of_a_hedged_read_ends_it_and_leaves_the_frozen_node_ejected(reason, raised) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        cluster = FakeCluster()
        async with await connected_client(cluster, clock) as client:
            for node in cluster.nodes:
                node.behaviour = silent if node.name == "n2" else failing(errors.Status.INVALID_ARGUMENT, reason)
            began = clock.now()
            for _ in range(6):
                with pytest.raises(raised, match=r"\(a[13]:1\)"):
                    await client.get("k", revision=1)
            assert clock.now() - began < 1.5
            assert [each.node for each in client.balancer.snapshot() if each.state == "ejected"] == ["n2"]

    scenario()


@virtual_time
async def test_a_hedged_read_that_fails_temporarily_is_hedged_again(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock, balancer={"a2:1": 1000}) as client:
        for node in cluster.nodes:
            node.behaviour = silent if node.name == "n2" else failing(errors.Status.UNAVAILABLE, NO_LEADER)
        began, reading = clock.now(), asyncio.ensure_future(client.get("k"))
        await clock.sleep(1.35)
        cluster.named("n1").behaviour = cluster.named("n3").behaviour = None
        assert (await reading).value == b"v"
        assert clock.now() - began < 1.6


@virtual_time
async def test_a_read_of_a_silent_cluster_tries_each_node_once_and_ends_in_time(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        for node in cluster.nodes:
            node.behaviour = silent
        with pytest.raises(errors.DeadlineExceeded):
            await client.get("k", timeout=3)
        assert call_counts(cluster) == [1, 1, 1] and clock.now() == pytest.approx(3)


@virtual_time
async def test_a_range_does_not_wait_for_a_node_that_hangs(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        cluster.named("n2").behaviour = silent
        for _ in range(9):
            assert [kv.key async for kv in client.range("a", "z")] == [b"k"]
        assert clock.now() < 2.5, "the delay must be about 1 s for the timeout and 1 s for the probe"


@virtual_time
async def test_a_large_range_may_take_long(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    second = cluster.named("n2")

    def slowly(call: Call) -> Reply | None:
        if not call.command.HasField("range"):
            return second.serve(call)
        reply = second.serve(call)
        reply.id = call.id
        clock.call_at(clock.now() + 3.0, lambda: second.streams[-1].deliver(reply))
        return None

    async with await connected_client(cluster, clock) as client:
        second.behaviour = slowly
        for _ in range(3):
            assert [kv.key async for kv in client.range("a", "z")] == [b"k"]
        assert clock.now() == pytest.approx(3.0) and call_counts(cluster)[0] == call_counts(cluster)[2] == 1


@pytest.mark.deep
@pytest.mark.parametrize("hedge", [False, True])
def test_concurrent_reads_survive_a_hung_node(hedge: bool) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        cluster = FakeCluster()
        async with await connected_client(cluster, clock, hedge=hedge, timeout=3.0) as client:
            await read(client, 300)
            await clock.sleep(1.0)
            cluster.named("n2").behaviour = silent
            reads = []
            for _ in range(1000):
                reads.append(asyncio.create_task(client.get("k")))
                await clock.sleep(0.002)
            assert all(found is not None for found in await asyncio.gather(*reads))
            assert [each.state for each in client.balancer.snapshot()] == ["serving", "ejected", "serving"]

    scenario()


@virtual_time
async def test_the_only_node_of_the_zone_may_hang(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.zones = {"n2": "here"}
    async with await connected_client(cluster, clock, zone="here", stay_in_zone=True) as client:
        cluster.named("n2").behaviour = silent
        await read(client, 10)
        assert clock.now() == pytest.approx(1.0)


@virtual_time
async def test_a_policy_that_returns_no_endpoint_is_named(clock: VirtualClock) -> None:
    class Lost:
        def pick(self, endpoints: Sequence[Endpoint], now: float) -> str:
            return endpoints[0].address

    with pytest.raises(TypeError, match=r"Lost object at .*pick returned 'a1:1'; it must return one"):
        await Client("a1:1", balancer=Lost(), _transport=FakeCluster(), _clock=clock).get("k")


def test_conflicting_arguments_are_rejected() -> None:
    with pytest.raises(ValueError, match="both give weights"):
        Client("a1:1", balancer={"a1:1": 1}, weights={"a1:1": 2}, _transport=FakeCluster())
    with pytest.raises(ValueError, match="stay_in_zone needs the client's zone"):
        Client("a1:1", stay_in_zone=True, _transport=FakeCluster())


@virtual_time
async def test_reads_stay_in_the_zone_while_a_node_there_can_be_reached(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.zones = {"n2": "here", "n3": "here"}
    async with await connected_client(cluster, clock, balancer="round_robin", zone="here", stay_in_zone=True) as client:
        await read(client, 10)
        assert call_counts(cluster) == [0, 5, 5]
        cluster.named("n2").die()
        cluster.named("n3").die()
        await read(client, 10)
        assert call_counts(cluster) == [10, 5, 5]
        assert {each.zone for each in client.balancer.snapshot()} == {"", "here"}


@virtual_time
async def test_unreachable_members_are_used_through_the_configured_address(clock: VirtualClock) -> None:
    """The configured address can be that of a proxy, for example."""
    cluster = FakeCluster()
    cluster.aliases = {"proxy:1": "a1:1"}
    cluster.hidden = True
    async with Client("proxy:1", _transport=cluster, _clock=clock, _random=random.Random(1), timeout=20) as client:
        await client.put("k", "v")
        for _ in range(20):
            await client.get("k")
            await clock.sleep(0.5)
        assert clock.now() < 10 + 3 * CONNECT_TIMEOUT_S
        states = {each.address: each.state for each in client.balancer.snapshot()}
        assert states == {"a1:1": "ejected", "a2:1": "ejected", "a3:1": "ejected", "proxy:1": "spare"}
