"""Calls that change the cluster are sent once, to a responsive node, within their timeout."""

import pytest

from ostraka import errors
from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of


@virtual_time
async def test_a_cluster_change_is_sent_to_a_responsive_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    for name in ("n1", "n2"):
        cluster.named(name).die()
    for _ in range(5):
        async with client_of(cluster, clock, "a1:1", "a2:1", "a3:1") as client:
            await client.transfer_leader(1, "n3")
    cluster.named("n3").die()
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ConnectionLost, match="the node cannot be reached: connection refused"):
            await client.transfer_leader(1, "n3")


@virtual_time
async def test_a_hung_node_leaves_time_to_try_another(clock: VirtualClock) -> None:
    class OneHangs(FakeCluster):
        async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
            if address == "a1:1":
                await clock.sleep(timeout)
                raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no answer"))
            return await super().unary(address, method, request, timeout)

    for endpoints in (("a1:1", "a2:1"), ("a2:1", "a1:1")):
        async with client_of(OneHangs(), clock, *endpoints) as client:
            await client.transfer_leader(1, "n3", timeout=1.0)
    assert 0.5 <= clock.now() < 1.0, "one of the two clients must have tried the hung node first"


@virtual_time
async def test_the_time_to_reach_a_node_counts_toward_the_timeout(clock: VirtualClock) -> None:
    timeouts = list[float]()

    class Slow(FakeCluster):
        async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
            timeouts.append(timeout)
            await clock.sleep(0.2)
            return await super().unary(address, method, request, timeout)

    async with client_of(Slow(), clock) as client:
        await client.transfer_leader(1, "n3", timeout=1.0)
    assert timeouts == [0.5, pytest.approx(0.8)]


@virtual_time
async def test_a_cluster_change_that_may_have_been_applied_has_an_unknown_outcome(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.fails = to_wire(Status.UNAVAILABLE, "as scripted", reason=pb.NO_LEADER)
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.OutcomeUnknown, match="no leader: as scripted"):
            await client.transfer_leader(1, "n1")
    assert clock.now() == 0.0
