"""A scripted run in which a node learns of a split from a snapshot, and crashes as soon as it has installed it."""

from dataclasses import replace

from ostraka_server.base.config import Store
from tests.simulation.stack.simulator.cluster import LOG, Cluster, run


def crash_after_the_parents_snapshot(seed: int) -> None:
    """Run the scenario. Raises Violation if the restarted node has the parent's new store but none for the child."""
    run(_scenario, seed=seed, log=replace(LOG, retain_entries=2), store=Store(flush_interval_ms=50))


async def _scenario(cluster: Cluster) -> None:
    await cluster.until(lambda: cluster.watch.membership.directory.version > 0, 5.0)
    client, late = cluster.client(), cluster.followers[0]
    await client.put("z", "in the child")
    late.kill()
    child = (await client.split("m")).shard
    await cluster.until(lambda: child in cluster.watch.child_shards, 1.0)
    split_slot = cluster.watch.child_shards[child][1].slot
    await cluster.write_until_truncated(client, "a", "in the parent", beyond=split_slot)
    late.start()
    await cluster.until(lambda: late.serves and late.up.group.machine.applied_slot > split_slot, 20.0)
    late.kill()
    late.start()
    await cluster.until_caught_up()
    assert (await client.get("z")).value == b"in the child"
