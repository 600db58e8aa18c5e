"""Settings that the simulator's plans change together, and on all nodes, also work singly and on one node."""

import asyncio
from dataclasses import fields, replace

import pytest

from ostraka.txn import Put
from ostraka_server.base.config import History, Store
from ostraka_server.node.metric_definitions import checkpoint_slot
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import LOG, Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers.plan import USUAL_LIMITS, USUAL_LOG, USUAL_STORE, draw

pytestmark = pytest.mark.simulation

KiB = 1024
WRITES = 60

EFFECTS = {
    "log.retain_entries": ({"log": replace(LOG, retain_entries=10)}, "truncated"),
    "log.retain_bytes": ({"log": replace(LOG, retain_bytes=KiB)}, "truncated"),
    "store.flush_interval_ms": ({"store": Store(flush_interval_ms=100)}, "flushed"),
    "store.unflushed_entries_max": ({"store": Store(flush_interval_ms=600_000, unflushed_entries_max=8)}, "flushed"),
    "history.age_ms": ({"history": History(age_ms=500)}, "compacted"),
    "history.revisions": ({"history": History(revisions=5)}, "compacted"),
}
"""Pairs of limits, either of which must trigger the same work without the other."""

SMALL_ROWS = {"key_bytes_max": 64, "value_bytes_max": 512}
REQUIRED = {
    "request_bytes_max": SMALL_ROWS,
    "range_response_bytes_max": SMALL_ROWS,
    "connection_age_grace_ms": {"timeout_ms_max": 6000},
}
"""The settings without which the configuration rejects a change of another one."""


def effects(**settings) -> set[str]:
    """Write for a short time, and return the background work that the leader has done."""
    done = set[str]()

    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.must_lead
        for _ in range(WRITES):
            await client.put("key", bytes(100))
            await cluster.sleep(0.1)
        await cluster.sleep(6.0)
        progress = {
            "truncated": node.up.replicas.log.base(FIRST_GROUP),
            "flushed": checkpoint_slot(node.up.group),
            "compacted": node.up.group.machine.compact_revision,
        }
        done.update(name for name, reached in progress.items() if reached > WRITES // 2)

    run(scenario, size=1, **settings)
    return done


@pytest.mark.deep
@pytest.mark.parametrize("setting", EFFECTS)
def test_a_limit_has_its_effect_without_the_related_one(setting: str) -> None:
    settings, effect = EFFECTS[setting]
    assert effects(**settings) == {"flushed", effect}


@pytest.mark.deep
def test_no_background_work_is_done_within_all_limits() -> None:
    assert effects(store=Store(flush_interval_ms=600_000)) == set()


def single_changes() -> list[tuple[str, str, int]]:
    """Return the section, name and value of each setting that a plan changes as part of a group."""
    plan = draw(0)
    groups = {"limits": (USUAL_LIMITS, plan.tiny), "log": (USUAL_LOG, plan.short), "store": (USUAL_STORE, plan.hasty)}
    return [
        (section, each.name, getattr(changed, each.name))
        for section, (usual, changed) in groups.items()
        for each in fields(usual)
        if getattr(usual, each.name) != getattr(changed, each.name)
    ]


async def restart_as_leader(cluster: Cluster, node: Host) -> None:
    await node.stop()
    node.start()
    await cluster.until_serves(node)
    await cluster.until(lambda: cluster.leader is not None, 10.0)
    await cluster.until_caught_up()
    if cluster.leader is not node:
        await cluster.client().transfer_leader(1, node.name)


@pytest.mark.deep
@pytest.mark.parametrize("section", ["limits", "log", "store"])
def test_one_node_restarts_with_one_changed_setting_and_loses_nothing(section: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node, written = cluster.client(timeout=30.0), cluster.nodes[0], []
        await client.split("m")
        usual = node.config
        for name, value in [(name, value) for of, name, value in single_changes() if of == section]:
            changed = replace(getattr(usual, section), **{name: value}, **REQUIRED.get(name, {}))
            node.config = replace(usual, **{section: changed})
            await restart_as_leader(cluster, node)
            keys = [f"{name} {number}" for number in range(12)]
            await asyncio.gather(*(client.put(key, "v") for key in keys[2:]))
            await client.txn(then=[Put(f"a {keys[0]}", "v"), Put(f"z {keys[1]}", "v")])
            written += [*keys[2:], f"a {keys[0]}", f"z {keys[1]}"]
            assert [kv.key.decode() async for kv in client.range()] == sorted(written), name
            await cluster.until_caught_up()
        assert written

    run(scenario, limits=USUAL_LIMITS, log=USUAL_LOG, store=USUAL_STORE, paxos=draw(0).paxos)
