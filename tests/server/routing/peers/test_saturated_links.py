"""Tests of replication over distant, slow and lossy links, with the default settings. See `tiers/links.py`."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from ostraka.errors import OutcomeUnknown, Retryable
from ostraka_server.replica.driver import driver
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.server.replica.shard.calls import RecordedCall, get
from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.scripted_plans import passing_run, scripted
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.sites import MBIT, PROXY_BYTES, Distance
from tests.simulation.stack.tiers.links import SETTINGS, LinksPlan, LinksTier, repeated_entries
from tests.simulation.stack.tiers.regions import RegionsTier

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

PLANS = {
    "100 Mbit/s and 120 ms": LinksPlan(distance=Distance(0.12, 100 * MBIT), value_bytes=50_000, duration_s=1.5),
    "a value takes an election timeout": LinksPlan(distance=Distance(0.04, 10 * MBIT, 0.01), value_bytes=1_000_000),
    "a slow follower": LinksPlan(
        distance=Distance(0.04, 100 * MBIT), value_bytes=500_000, duration_s=1.5, slow_share=0.2
    ),
    "behind a proxy": LinksPlan(distance=Distance(0.02, 10 * MBIT, proxy_bytes=PROXY_BYTES), value_bytes=200_000),
    "lost packets and four shards": LinksPlan(
        distance=Distance(0.04, 10 * MBIT, 0.01, PROXY_BYTES),
        value_bytes=50_000,
        duration_s=6.0,
        shards=4,
        slow_share=0.6,
    ),
    "four shards": LinksPlan(distance=Distance(0.04, 30 * MBIT), value_bytes=500_000, duration_s=1.5, shards=4),
}


@pytest.mark.parametrize("name", PLANS)
def test_a_saturated_link_is_used_well_and_disturbs_nothing(name):
    assert LinksTier().run(PLANS[name]).failure is None


def test_a_cluster_across_regions_recovers_from_faults():
    tier = RegionsTier()
    faults = {Fault.SPLIT: [3.0], Fault.CRASH: [6.0], Fault.PARTITION: [9.0]}
    passing_run(tier, scripted(tier.draw(0), 12.0, faults, distance=Distance(0.12, 2 * MBIT, 0.01)))


def test_a_restarted_replica_fetches_each_entry_once_at_the_rate_of_its_link(monkeypatch):
    monkeypatch.setattr(driver, "DECIDED_BYTES_MAX", 100_000)  # One batch per round trip would take 8 s.

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(near=cluster.must_lead)
        follower = cluster.followers[0]
        follower.kill()
        for number in range(60):
            await client.put(f"key {number}", bytes(100_000))
        goal = cluster.must_lead.up.replicas.groups[FIRST_GROUP].machine.applied_slot

        with repeated_entries() as repeated:
            follower.start()
            await cluster.until_serves(follower)
            group = follower.up.replicas.groups[FIRST_GROUP]
            await cluster.until(lambda: group.replica.leader is not None, 5.0)
            began = cluster.now
            while group.machine.applied_slot < goal:
                await client.put("other", "value")
                assert cluster.now - began < 1.6
            await cluster.until_caught_up()
        assert not repeated

    run(scenario, distance=Distance(0.12, 100 * MBIT), **SETTINGS)


def test_a_leader_that_dies_with_a_full_window_is_replaced_promptly():
    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        client = cluster.client(near=leader, timeout=10.0)
        await client.put("key", "value")
        puts = asyncio.gather(*(client.put(f"key {number}", bytes(500_000)) for number in range(20)))
        await cluster.sleep(0.5)

        leader.kill()
        await cluster.until(lambda: cluster.leader is not None, 2.0)
        await puts

    run(scenario, distance=Distance(0.12, 100 * MBIT), **SETTINGS)


def test_puts_that_time_out_on_a_very_slow_link_cost_no_lock():
    async def scenario(cluster: Cluster) -> None:
        holder = cluster.client(near=cluster.must_lead)
        writer = cluster.client(near=cluster.must_lead, timeout=2.0)
        end = cluster.now + 15.0

        async def write(number):
            while cluster.now < end:
                with suppress(OutcomeUnknown, Retryable):
                    await writer.put(f"key {number}", bytes(500_000))

        async with holder.lock("lock", 5.0) as lock:
            await asyncio.gather(*map(write, range(6)))
            assert await lock.owned()

    run(scenario, distance=Distance(0.04, 4 * MBIT), **SETTINGS)  # CUBIC reaches this rate if 1 % of packets are lost.


@pytest.mark.parametrize("proxy_bytes", [0, PROXY_BYTES])
def test_proposals_and_responses_in_both_directions_cause_no_election_and_cost_no_lock(proxy_bytes):
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(near=cluster.must_lead, timeout=30.0)
        await client.put("large", bytes(200_000))
        leader = cluster.must_lead
        follower = cluster.followers[0]
        ballot = leader.up.replicas.groups[FIRST_GROUP].replica.ballot
        end = cluster.now + 6.0
        replies = []

        def forward_reads(source, target):
            for _ in range(20):
                call = RecordedCall(get(b"large"), deadline=source.process.clock.now() + 30)
                source.up.node.peers.request(target.name, call, replies.append, relay=False)

        async def write(number):
            while cluster.now < end:
                await client.put(f"key {number}", bytes(200_000))

        async with cluster.client(near=follower).lock("lock", 5.0) as lock:
            for source, target in (leader, follower), (follower, leader):
                source.process.happen("reads", partial(forward_reads, source, target))
            writes = asyncio.gather(*map(write, range(4)))
            await cluster.sleep(1.5)
            assert leader.up.node.peers.unsent_bytes[follower.name] > 1_000_000
            assert follower.up.node.peers.unsent_bytes[leader.name] > 1_000_000

            await writes
            await cluster.until(lambda: len(replies) == 40, 10.0)
            assert await lock.owned()
        assert {len(reply.get.kv.value) for reply in replies} == {200_000}
        assert {group.replica.ballot for group in cluster.groups(FIRST_GROUP)} == {ballot}

    run(scenario, distance=Distance(0.02, 10 * MBIT, proxy_bytes=proxy_bytes), **SETTINGS)
