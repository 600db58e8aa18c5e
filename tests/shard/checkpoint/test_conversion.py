"""After an upgrade, stores are converted to the indexed layout while the cluster serves and while it fails."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from random import Random

import pytest

from ostraka_server.config import Check, Store
from ostraka_server.disk.store import MemoryFactory
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.shard.checkpoint import reclaimer
from tests.simulation.stack.helpers.consistency_checks import check, findings, flushed
from tests.simulation.stack.helpers.membership import replace_node
from tests.simulation.stack.helpers.upgrades import at_first_level
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.disk import PLENTY
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.workloads.background import Load

pytestmark = pytest.mark.simulation

ROWS = {b"row %02d" % number: b"%02d" % number * 16 for number in range(40)}
ROW_BYTES = 32 + 4 * 6
"""What a conversion counts for each of these rows: its value, and four times its key."""
STEP_ROWS = 8
STEPS = len(ROWS) // STEP_ROWS


@pytest.fixture(autouse=True)
def slow_conversions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        MemoryFactory, "thresholds", MemoryFactory.thresholds._replace(step_bytes=ROW_BYTES * STEP_ROWS)
    )
    monkeypatch.setattr(reclaimer, "PAUSE_S", 0.2)


def with_old_stores(scenario: Callable[[Cluster, Callable[[], None]], Awaitable[None]]) -> None:
    """Run a scenario on stores that have `ROWS` and an old version of each in the inline layout.

    The leaders raise the feature level, which begins the conversion, only after the scenario has called `upgrade`.
    """

    async def prepared(cluster: Cluster) -> None:
        client = cluster.client()
        await asyncio.gather(*(client.put(key, b"old") for key in ROWS))
        await asyncio.gather(*(client.put(key, value) for key, value in ROWS.items()))
        await flushed(cluster)
        assert all(shard(host).store.unconverted_rows == len(ROWS) for host in cluster.nodes)
        await scenario(cluster, old_data.close)

    with ExitStack() as old_data:
        old_data.enter_context(at_first_level())
        run(prepared, store=Store(flush_interval_ms=200, cache_bytes=0), check=Check(interval_ms=0))


def shard(host: Host) -> HostedGroup:
    return host.up.replicas.hosted[FIRST_GROUP]


def is_converted(host: Host) -> bool:
    return host.serves and all(
        each.has_own_store and not (each.store.unconverted_rows or each.store.is_converting)
        for each in host.up.replicas.hosted.values()
    )


async def verify(cluster: Cluster, client: SimulatedClient) -> None:
    """Check that all stores become converted without a repair, and that all replicas have the right rows."""
    await cluster.until(lambda: all(map(is_converted, cluster.admitted)), 60.0)
    assert {row.key: row.value async for row in client.range(prefix="row ")} == ROWS
    for number in cluster.group_numbers[1:]:
        assert findings(await check(cluster, number)) == {}
        assert not any(group.stats.damaged_stores for group in cluster.groups(number))


@pytest.mark.deep
@pytest.mark.parametrize("loses_power", [False, True])
@pytest.mark.parametrize("step", range(STEPS + 1))
def test_a_node_is_killed_at_every_step_of_a_conversion(step: int, loses_power: bool) -> None:
    async def scenario(cluster: Cluster, upgrade: Callable[[], None]) -> None:
        client, victim = cluster.client(), cluster.followers[0]
        store, left = shard(victim).store, len(ROWS) - step * STEP_ROWS
        upgrade()
        while not (store.level > 4 and store.unconverted_rows <= left):
            await cluster.sleep(0.0001 if step == 0 else 0.01)
        assert store.unconverted_rows == left
        if loses_power:
            victim.disk.lose_power(Random(step))
        victim.kill()
        victim.start()
        await verify(cluster, client)
        assert shard(victim).sink.installed == 0

    with_old_stores(scenario)


@pytest.mark.deep
def test_a_conversion_runs_under_load_with_a_split_and_a_node_replacement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryFactory, "thresholds", MemoryFactory.thresholds._replace(step_bytes=1))
    monkeypatch.setattr(reclaimer, "PAUSE_S", 0.5)

    async def scenario(cluster: Cluster, upgrade: Callable[[], None]) -> None:
        client, leaving = cluster.client(timeout=20.0), cluster.followers[0]
        upgrade()
        async with Load(cluster, callers=2) as load:
            await cluster.until(lambda: 0 < shard(leaving).unconverted_keys < len(ROWS), 20.0)
            await cluster.until(lambda: cluster.watch.membership.directory.version > 0, 5.0)
            new = cluster.join()
            await asyncio.gather(client.split("row 20"), replace_node(cluster, client, leaving, new))
            assert any(each.unconverted_keys for each in new.up.replicas.hosted.values()), "the conversion ended early"
            monkeypatch.setattr(reclaimer, "PAUSE_S", 0.05)
            await verify(cluster, client)
        await load.check()

    with_old_stores(scenario)


@pytest.mark.deep
def test_a_full_disk_postpones_a_conversion_and_replicas_with_different_layouts_agree() -> None:
    async def scenario(cluster: Cluster, upgrade: Callable[[], None]) -> None:
        client, full = cluster.client(), cluster.followers[0]
        full.fill_disk()
        await cluster.sleep(2.0)
        upgrade()
        await cluster.until(lambda: all(is_converted(host) for host in cluster.nodes if host is not full), 10.0)
        status = (await client.status(full.address)).replicas[FIRST_GROUP]
        assert (status.unconverted_keys, status.conversion_waits_for) == (len(ROWS), "free disk space")
        await client.put("row 03", ROWS[b"row 03"])
        await client.put("other", "value")
        await client.delete("other")
        await flushed(cluster)
        stores = [shard(host).store for host in cluster.nodes]
        for revision in range(2, cluster.must_lead.up.group.machine.revision + 1):
            results = [[store.get_at(key, revision) for key in (*ROWS, b"other")] for store in stores]
            assert results[0] == results[1] == results[2] and any(results[0])
        results = [
            [row async for row in cluster.client_through(host).range(serializable=True)] for host in cluster.nodes
        ]
        assert results[0] == results[1] == results[2] and len(results[0]) == len(ROWS)
        assert findings(await check(cluster)) == {} and shard(full).unconverted_keys == len(ROWS) - 1
        full.disk.fill(PLENTY)
        await verify(cluster, client)

    with_old_stores(scenario)
