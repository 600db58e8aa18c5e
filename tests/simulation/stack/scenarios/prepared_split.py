"""A scripted run in which many flushes wait for the copy that precedes a split."""

from ostraka_server.base.config import Store
from tests.simulation.stack.helpers.prepared_splits import large_shard
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.trace import Trace


def write_during_the_copy(seed: int) -> Trace:
    """Run the scenario. Raises Violation if a write is lost."""
    return run(_scenario, seed=seed, store=Store(flush_interval_ms=200))


async def _scenario(cluster: Cluster) -> None:
    async with large_shard(cluster, copy_s=2.0):
        await cluster.client().split("m")
