"""A lease does not expire for time in which its shard could not serve its renewal, and a dead holder's still does."""

import pytest

from tests.simulation.stack.simulator.cluster import run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

TTL_S = 10
HOLDERS = 20
"""A few slow clients of a slow node stand for thousands of fast ones."""


async def restart(cluster, holders):
    (node,) = cluster.nodes
    node.kill()
    await cluster.sleep(TTL_S + 1)
    node.start()
    await cluster.until(lambda: node.serves, 5.0)


async def freeze(cluster, holders):
    (node,) = cluster.nodes
    node.process.pause()
    await cluster.sleep(TTL_S + 1)
    node.process.resume()


async def restart_into_an_overload(cluster, holders):
    """The clients queue in the node's event loop."""
    await restart(cluster, holders)
    cluster.nodes[0].slow_down(0.1)
    await cluster.sleep(2 * TTL_S)
    cluster.nodes[0].slow_down(0.0)
    await cluster.until(lambda: not cluster.nodes[0].process.backlog_s, 60.0)


async def restart_behind_a_queue(cluster, holders):
    """The clients queue where the leader cannot see them, as they do for their connections."""
    for holder in holders:
        holder.process.pause()
    await restart(cluster, holders)
    for holder in holders:
        holder.process.resume()
        await cluster.sleep(2 * TTL_S / HOLDERS)


async def registered(client):
    return {(row.key, row.create_revision) async for row in client.range(prefix="services/")}


@pytest.mark.parametrize("outage", [restart, freeze, restart_into_an_overload, restart_behind_a_queue])
def test_only_the_keys_of_dead_holders_expire_after_an_outage(outage):
    async def scenario(cluster):
        holders = [cluster.client(timeout=30) for _ in range(HOLDERS)]
        registrations = []
        for number, holder in enumerate(holders):
            registering = holder.register(f"services/{number}", "", ttl=TTL_S)
            registrations.append(await holder.process.start(registering.__aenter__()))
            await cluster.sleep(TTL_S / 3 / HOLDERS)
        observer = cluster.client(timeout=30)
        before = await registered(observer)
        await observer.put("dead", "", ttl=TTL_S)

        await outage(cluster, holders)
        await cluster.sleep(TTL_S + 2)  # The clock may still be stopped for the last holders.

        assert await registered(observer) == before and all(registrations)
        assert await observer.get("dead") is None
        for holder in holders:
            holder.process.kill()

    run(scenario, size=1)
