"""Scripted runs in which one voter of a child shard borrows the parent's store for a long time."""

from tests.simulation.mutants.mutant import WAKES_AT
from tests.simulation.stack.simulator.cluster import Cluster, run


def seal_before_the_copy(seed: int) -> None:
    """End the child's epoch while the voter borrows the store. Raises Violation if a checker objects."""
    run(_seal, seed=seed)


def stop_before_the_copy(seed: int) -> None:
    """Stop and restart the voter after the child has applied a write. Raises Violation if the child has lost a key."""
    run(_stop, seed=seed)


async def _seal(cluster: Cluster) -> None:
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


async def _stop(cluster: Cluster) -> None:
    await cluster.until(lambda: cluster.watch.membership.directory.version > 0, 5.0)
    client, slow = cluster.client(), cluster.followers[0]
    for number in range(WAKES_AT):
        await client.put(f"z{number}", "inherited")

    slow.disk.slowness["snapshot"] = 20_000.0
    child = (await client.split("m")).shard
    await client.put("y", "written in the child")
    await cluster.until(lambda: child in slow.up.replicas.groups, 1.0)
    group = slow.up.replicas.groups[child]
    await cluster.until(lambda: group.applier.borrows_store and group.machine.unflushed_entries > 0, 5.0)

    await slow.stop()
    slow.disk.slowness.clear()
    slow.start()
    await cluster.until_caught_up()
    assert (await client.get("z0")).value == b"inherited"
