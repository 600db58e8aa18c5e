"""Starts clusters of the previous release or with older data, and upgrades their nodes."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from ostraka_server.base.config import Placement
from ostraka_server.base.levels import Level
from ostraka_server.replica.shard import proposals
from ostraka_server.services.cluster.upgrade import Upgrade
from tests.simulation.stack.simulator import loop
from tests.simulation.stack.simulator.cluster import LIMITS, LOG, PAXOS, STORE, Cluster, Scenario, configs
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.process import adopt
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace


def from_older_releases(scenario: Scenario, *, size: int = 3, placement: Placement | None = None) -> None:
    """Run the scenario with nodes that imitate the previous release."""
    timeline = Timeline()

    async def live() -> None:
        of = configs(size, STORE, LIMITS, LOG, PAXOS, placement=placement)
        cluster = Cluster(timeline, Trace(timeline), 1, of, older_releases=True)
        try:
            await cluster.until(lambda: cluster.leader is not None and all(cluster.serving), 20.0)
            await scenario(cluster)
        finally:
            cluster.end()

    loop.run(timeline, live(), adopt)


@contextmanager
def at_first_level() -> Iterator[None]:
    """Keep all groups at the first feature level, so that the nodes write the data of the first release."""
    with patch.object(proposals, "MINIMUM", Level.FIRST), patch.object(Upgrade, "_raise_if_due"):
        yield


async def until_upgraded(cluster: Cluster) -> None:
    """Wait until a new cluster has raised its feature level. A client that connects earlier learns of that late."""

    def levels() -> set[int]:
        return {group.machine.level for number in cluster.group_numbers for group in cluster.groups(number)}

    await cluster.until(lambda: levels() == {max(Level)}, 5.0)


async def replace(cluster: Cluster, host: Host, *, older: bool = False) -> None:
    """Stop a node, and start it with another release."""
    await host.stop()
    host.older_release = older
    host.start()
    await cluster.until_serves(host)
