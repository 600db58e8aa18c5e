"""Replaces the nodes of a simulated cluster."""

from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host

WAIT_S = 20.0


async def pending(cluster: Cluster, host: Host) -> Host:
    """Wait until every running node has been contacted by the host, and return the host."""

    def is_known(node: Host) -> bool:
        return any(each.record.id == host.id for each in node.up.node.roster.applicants.values())

    await cluster.until(lambda: all(is_known(node) for node in cluster.admitted if node.serves), 5.0)
    return host


async def ready(cluster: Cluster) -> SimulatedClient:
    """Wait until the first node directory is stored, and return a client."""
    await cluster.until(lambda: cluster.watch.membership.directory.version > 0, 5.0)
    return cluster.client()


async def replace_node(cluster: Cluster, client: SimulatedClient, old: Host, new: Host) -> None:
    await pending(cluster, new)
    await client.replace_node(old.name, new.name, wait_timeout=WAIT_S)
