"""The number of round trips between zones that transactions and single calls need, and the log entries of reads."""

import pytest

from tests.simulation.stack.helpers.transactions import nothing_is_left, two_shards_led_by
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = pytest.mark.simulation

ROUND_TRIP_S = 0.12
LOCAL_WORK = 0.15
"""The time for syncs and for messages within a site, as a share of a round trip."""


def function(keys, *, writes=True):
    async def update(tx):
        for key in keys:
            found = await tx.get(key)
            if writes:
                tx.put(key, found.value)

    return lambda client: client.transact(update)


async def read_in_every_way(tx):
    await tx.get_many(["a", "b", "absent"])
    await tx.range("a", "d")
    tx.put("c", (await tx.get("c")).value)


async def lock_and_unlock(client):
    async with client.lock("lock"):
        pass


COSTS = {
    "a transfer in one shard": (function("ab"), 1, 4),
    "six reads in one shard": (function("abcdef"), 1, 8),
    "every kind of read": (lambda client: client.transact(read_in_every_way), 1, 5),
    "typed.update": (lambda client: client.typed(int).update("a", lambda old: old + 1), 1, 3),
    "a transfer across two shards": (function("az"), 2, 5),
    "only reading two shards": (function("abyz", writes=False), 1, 6),
    "only reading one key": (function("a", writes=False), 1, 3),
    "a put": (lambda client: client.put("a", "0"), 1, 2),
    "a get with stay_in_zone": (lambda client: client.get("a"), 1, 1),
    "a lock and an unlock": (lock_and_unlock, 2, 4),
}
"""Each operation, with its round trips from the leaders' zone and from another one."""


async def count_round_trips(cluster, client, operation):
    await operation(client)  # This opens the connections and the sessions.
    await nothing_is_left(cluster)

    began = cluster.now
    await operation(client)
    return (cluster.now - began) / ROUND_TRIP_S


@pytest.mark.deep
@pytest.mark.parametrize("is_remote", [False, True])
def test_round_trips_between_zones(is_remote):
    async def scenario(cluster):
        operator = cluster.client()
        await operator.split("m")
        await operator.prefer_leaders(cluster.nodes[0].config.zone, wait_timeout=60)

        host = cluster.nodes[is_remote]
        client = cluster.client(near=host, zone=host.config.zone, stay_in_zone=True)
        with_defaults = cluster.client(near=host)
        await client.put_many(dict.fromkeys("abcdefyz", "0"))

        counts = {
            name: await count_round_trips(cluster, client if "stay_in_zone" in name else with_defaults, operation)
            for name, (operation, *_) in COSTS.items()
        }
        assert counts == pytest.approx({name: cost[is_remote] for name, (_, *cost) in COSTS.items()}, abs=LOCAL_WORK)

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))


@pytest.mark.deep
def test_a_function_that_only_reads_existing_keys_writes_to_no_log():
    async def scenario(cluster):
        client = await two_shards_led_by(cluster, *cluster.nodes[:2])
        await client.put_many(dict.fromkeys("abyz", "0"))
        await cluster.until_caught_up()

        def slots():
            return [max(g.replica.decided_through for g in cluster.groups(n)) for n in cluster.group_numbers[1:]]

        before = slots()
        for reader in (client, cluster.client()):  # The second one does not know the shards yet.
            await function("abyz", writes=False)(reader)
        assert slots() == before

        await function(["a", "z is absent"], writes=False)(client)
        assert slots() != before

    run(scenario)
