"""A scripted run in which a child shard's epoch ends while one of its voters still borrows the parent's store."""

from __future__ import annotations

from tests.simulation.stack.simulator.cluster import Cluster, run


def seal_before_the_copy(seed: int) -> None:
    """Run the scenario. Raises Violation if a checker objects."""
    run(_scenario, seed=seed)


async def _scenario(cluster: Cluster) -> None:
    await cluster.until(lambda: cluster.watch.membership.directory.version > 0, 5.0)
    client, (slow, old) = cluster.client(), cluster.followers
    new = cluster.join()
    await cluster.until(lambda: all(new.name in host.up.node.roster.applicants for host in cluster.admitted), 5.0)
    await client.put("z", "value")
    slow.disk.slowness["snapshot"] = 20_000.0
    child = (await client.split("m")).shard
    await client.replace_node(old.name, new.name, wait=False)
    await cluster.until(lambda: child in slow.up.replicas.groups, 1.0)
    group = slow.up.replicas.groups[child]
    epoch = group.replica.epoch
    await cluster.until(lambda: (each := group.machine.configuration) is not None and each.epoch > epoch, 20.0)
    await cluster.sleep(0.1)
    assert (group.has_own_store, group.replica.epoch) == (False, epoch)
    slow.disk.slowness.clear()
    await cluster.until(lambda: group.has_own_store and group.replica.epoch > epoch, 200.0)
