"""A scripted run in which a node loses power as soon as a snapshot has replaced its log."""

from ostraka_server.base.config import Log, Store
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import Cluster, KiB, run


def power_loss_after_a_snapshot(seed: int) -> None:
    """Run the scenario. Raises Violation if a checker objects."""
    run(_scenario, seed=seed, log=Log(segment_bytes=512 * KiB, retain_entries=10), store=Store(flush_interval_ms=50))


async def _scenario(cluster: Cluster) -> None:
    client, lagging = cluster.client(), cluster.followers[0]
    slot = lagging.up.group.replica.decided_through
    lagging.kill()
    for number in range(40):
        await client.put(f"key {number}", bytes(KiB))
    others = [node.up.replicas.log for node in cluster.nodes if node is not lagging]
    await cluster.until(lambda: all(log.base(FIRST_GROUP) > slot for log in others), 30.0)
    lagging.start()
    await cluster.until(lambda: lagging.serves and lagging.up.replicas.log.base(FIRST_GROUP) > slot, 10.0)
    lagging.disk.lose_unsynced_flushes()
    lagging.kill(power_loss=True)
    lagging.start()
    await cluster.until_serves(lagging)
