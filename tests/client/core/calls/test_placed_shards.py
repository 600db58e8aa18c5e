"""The SDK in a cluster that has more nodes than replicas."""

import asyncio
import random
from collections import Counter

import pytest

from ostraka._core.calls.discovery import REFRESH_INTERVAL_S
from ostraka._core.calls.hedging import HEDGE_AFTER_S
from ostraka._core.routing.nodes import CONTACTS
from ostraka._core.routing.policies import UPDATE_S, WeightedByLoad
from ostraka._core.routing.router import Router
from ostraka.balancing import Endpoint
from ostraka.v1.cluster_pb2 import Member, Shard
from ostraka.v1.exchange_pb2 import Call, Reply
from ostraka.v1.load_pb2 import LoadReport
from ostraka.v1.watch_pb2 import ChangesRequest
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import silent
from tests.rigs.transport.watches import Watches

MEMBERS = [Member(node=f"n{number}", client_address=f"a{number}:1") for number in range(1, 7)]
SHARDS = [
    Shard(shard=1, leader_node="n1", replica_nodes=["n1", "n2", "n3"]),
    Shard(shard=2, start=b"m", replica_nodes=["n4", "n5", "n6"]),
]


def place(cluster: FakeCluster, *voters: str) -> None:
    """Give the shard to these nodes. The others forward its reads to the first of them."""

    def forward(call: Call) -> Reply | None:
        return cluster.named(voters[0]).serve(call)

    for node in cluster.nodes:
        node.votes = node.name in voters
        node.behaviour = None if node.votes else forward


def calls(cluster: FakeCluster) -> Counter[str]:
    return Counter({node.name: len(node.calls) for node in cluster.nodes})


def router_of(clock: VirtualClock) -> Router:
    router = client_of(FakeCluster(), clock)._core.caller.router
    router.update(MEMBERS, SHARDS, 2)
    return router


@virtual_time
async def test_one_forwarded_read_reveals_a_moved_replica(clock: VirtualClock) -> None:
    cluster = FakeCluster(6)
    place(cluster, "n1", "n2", "n3")
    async with client_of(cluster, clock) as client:
        await client.put("key", "value")
        for old, voters in (("n3", ("n1", "n2", "n4")), ("n2", ("n1", "n4", "n5"))):
            await clock.sleep(0.3)
            place(cluster, *voters)
            before = calls(cluster)
            for _ in range(30):
                await client.get("key")
                await clock.sleep(0.001)
            sent = calls(cluster) - before
            assert (sent[old], sent.keys()) == (1, {old, *voters})


@pytest.mark.deep
@virtual_time
async def test_a_voter_that_keeps_forwarding_causes_few_refreshes(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.named("n3").behaviour = cluster.named("n1").serve
    async with client_of(cluster, clock) as client:
        for _ in range(600):
            await client.get("key")
            await clock.sleep(0.1)
    assert cluster.refreshes < 25  # Without the backoff, every third read would cause one.


@virtual_time
async def test_a_leader_that_is_not_a_known_voter_reveals_a_move(clock: VirtualClock) -> None:
    router = router_of(clock)
    router.record_leader_response(b"a", 1, "n2")
    assert not router.stale
    router.record_leader_response(b"a", 1, "n4")
    assert router.stale


@virtual_time
async def test_a_slow_read_is_hedged_at_another_voter(clock: VirtualClock) -> None:
    for seed in range(5):
        cluster = FakeCluster(9)
        place(cluster, "n1", "n2", "n3")
        async with client_of(cluster, clock, seed=seed) as client:
            await client.put("key", "value")
            cluster.named("n3").behaviour, began = silent, clock.now()
            for _ in range(3):
                await client.get("key")
            assert clock.now() >= began + HEDGE_AFTER_S
        assert (+calls(cluster)).keys() == {"n1", "n2", "n3"}


@virtual_time
async def test_calls_prefer_the_voters_of_their_own_shard_after_a_failure(clock: VirtualClock) -> None:
    router, voters = router_of(clock), {"a4:1", "a5:1", "a6:1"}
    assert {router.pick(b"z", 0) for _ in range(20)} == voters
    assert {next(router.nodes.each(router.voters_of(b"z"))) for _ in range(50)} == voters
    assert {router.nodes.another((), router.voters_of(b"z")).address for _ in range(50)} == voters
    router.record_no_leader(router.nodes.at("a4:1"), b"z", 0)
    assert {router.pick_to_read(b"z", 0).node for _ in range(20)} == {"n5", "n6"}
    for address in voters:
        router.nodes.eject(address, 0, "down", reachable=False)
    assert {router.pick_to_read(b"z", 0).node for _ in range(20)} == {"n1", "n2", "n3"}
    assert router.is_good_for_reads("a1:1", b"z")


@virtual_time
async def test_an_older_layout_does_not_replace_the_voters(clock: VirtualClock) -> None:
    router = router_of(clock)
    router.update(MEMBERS, [Shard(shard=1, leader_node="n1", replica_nodes=["n1", "n5", "n6"])], 1)
    assert [router.voters_of(key) for key in (b"a", b"z")] == [{"a1:1", "a2:1", "a3:1"}, {"a4:1", "a5:1", "a6:1"}]


@virtual_time
async def test_the_last_key_of_a_range_is_in_the_shard_where_a_descending_scan_begins(clock: VirtualClock) -> None:
    router = router_of(clock)
    ranges = [(b"a", b""), (b"a", b"m"), (b"a", b"m\0"), (b"x", b"z"), (b"b", b"a")]
    assert [router.last_key_of(*each) for each in ranges] == [b"m", b"a", b"m", b"x", b"b"]


@virtual_time
async def test_a_client_of_40_nodes_contacts_few_of_them(clock: VirtualClock) -> None:
    cluster = FakeCluster(40)
    place(cluster, "n1", "n2", "n3")
    async with client_of(cluster, clock) as client:
        for _ in range(30):
            await client.put("key", "value")
            await asyncio.gather(client.get("key"), client.shards(), clock.sleep(REFRESH_INTERVAL_S))
    assert sum(node.opened > 0 for node in cluster.nodes) <= 3 + CONTACTS


@virtual_time
async def test_a_client_leaves_the_contacts_that_know_no_leader(clock: VirtualClock) -> None:
    cluster = FakeCluster(40)
    async with client_of(cluster, clock) as client:
        await client.members()
        await clock.sleep(1)
        first, cluster.leader = client._core.caller.router.nodes.contacts, None
        await clock.sleep(20 * REFRESH_INTERVAL_S)
        assert first.isdisjoint(client._core.caller.router.nodes.contacts)


@virtual_time
async def test_a_watch_leaves_a_node_that_has_lost_its_replica(clock: VirtualClock) -> None:
    class Forwarding(Watches):
        def changes(self, request: ChangesRequest) -> Reply | None:
            if (reply := super().changes(request)) is not None:
                reply.changes.header.node = "n1"
            return reply

    cluster = FakeCluster(4)
    cluster.watches = Forwarding(cluster)
    for node in cluster.nodes:
        node.votes = node.name == "n2"
    async with client_of(cluster, clock) as client:
        await client.put("key", "0")
        async with client.watch("key") as watch:
            await clock.sleep(REFRESH_INTERVAL_S + 1)
            assert [node.name for node in cluster.nodes if node.held] == ["n2"]
            cluster.named("n1").votes, cluster.named("n2").votes = True, False
            for value in (b"1", b"2", b"3"):
                await client.put("key", value)
                assert (await anext(watch)).value == value
                await clock.sleep(0.3)
            assert [node.name for node in cluster.nodes if node.held] == ["n1"]


def test_the_weights_of_a_rarely_read_shard_follow_the_load_of_its_nodes() -> None:
    policy = WeightedByLoad(random.Random(1))
    busy, rare = (Endpoint("a1:1"), Endpoint("a2:1")), (Endpoint("a3:1"), Endpoint("a4:1"))
    rare[0].reported(0, LoadReport(application_utilization=0.9))
    rare[1].reported(0, LoadReport(application_utilization=0.1))
    for endpoints, now in ((busy, 0.0), (rare, UPDATE_S / 2), (busy, UPDATE_S)):
        policy.pick(endpoints, now)
    assert policy.weight(rare[1]) > 8 * policy.weight(rare[0])
