"""Every operation finishes on disks that are slower than its timeouts, even while other writes keep them busy."""

import asyncio

import pytest

from ostraka import txn
from ostraka_server.services.consistency.comparison import HASH_TIMEOUT_S
from tests.simulation.stack.helpers.leaders import leaders
from tests.simulation.stack.helpers.membership import pending
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.simulator.cluster import run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

SYNC_S = 2.0
WITHIN_S = 120.0


async def failover(cluster, client):
    cluster.must_lead.kill()
    await client.put("a", "after")


async def read_at_a_follower(cluster, client):
    await cluster.client_through(cluster.followers[0], timeout=WITHIN_S).get("a")


async def cross_shard_transaction(cluster, client):
    await client.txn(then=[txn.Put("b", "1"), txn.Put("y", "1")])
    assert (await client.get("y")).value == b"1"
    await cluster.until(lambda: not any(each.machine.staging.commits for each in cluster.groups(1)), WITHIN_S)


async def split(cluster, client):
    await client.split("t")
    await client.put("u", "in the new shard")


async def drain(cluster, client):
    drained = cluster.must_lead
    await client.drain_node(drained.name, wait=False)
    await cluster.until(lambda: not {None, drained} & set(leaders(cluster)), WITHIN_S)


async def replacement(cluster, client):
    old = cluster.must_lead
    new = await pending(cluster, cluster.join())
    new.disk.sync_s = SYNC_S
    await client.replace_node(old.name, new.name, wait_timeout=WITHIN_S)
    cluster.retire(old)


async def expiry(cluster, client):
    await client.put("b", "brief", ttl=5)
    await cluster.until(lambda: not cluster.must_lead.up.group.machine.get(b"b"), WITHIN_S)


STEPS = failover, read_at_a_follower, cross_shard_transaction, split, drain, replacement, expiry


@pytest.mark.parametrize(
    ("step", "size"), [*((step, 3) for step in STEPS), (read_at_a_follower, 5), (cross_shard_transaction, 5)]
)
def test_an_operation_finishes_although_all_disks_are_slow(step, size):
    async def scenario(cluster):
        await sharded(cluster, "m")
        await cluster.sleep(3.0)  # The leaders are balanced.
        client = cluster.client(timeout=WITHIN_S)
        for host in cluster.nodes:
            host.disk.sync_s = SYNC_S

        async def write(key):
            own = cluster.client(timeout=WITHIN_S)
            while not stepping.done():
                await own.put(key, "value")
                await cluster.sleep(cluster.random.random())

        async def take_step():
            await cluster.sleep(10.0)
            await cluster.until(lambda: None not in leaders(cluster), WITHIN_S)
            await step(cluster, client)

        stepping = asyncio.ensure_future(take_step())
        await asyncio.gather(stepping, *map(write, "aazz"))
        for host in cluster.nodes:
            host.disk.restore_speed()
        await cluster.sleep(2 * SYNC_S)

    run(scenario, size=size)


def test_a_new_node_is_confirmed_although_it_always_lags_by_more_than_the_timeout_of_a_hash():
    async def scenario(cluster):
        client = await sharded(cluster)
        old = cluster.followers[0]
        new = await pending(cluster, cluster.join())
        new.disk.sync_s = HASH_TIMEOUT_S - 0.05  # An entry waits for the sync in progress, and then for its own.

        replacing = asyncio.ensure_future(client.replace_node(old.name, new.name, wait_timeout=WITHIN_S))
        while not replacing.done():
            await client.put("a", "value")
            await cluster.sleep(0.2)
        await replacing

        cluster.retire(old)
        new.disk.restore_speed()
        await cluster.sleep(2 * HASH_TIMEOUT_S)

    run(scenario)
