"""Starts a node with an empty data directory in a running development cluster, and waits until it is pending."""

from pathlib import Path

from ostraka._protocol.health.reports import admitted, groups_named
from ostraka._util.waiting import until
from ostraka.v1.cluster_pb2 import Node, NodesResponse, ShardsResponse
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure
from ostraka_cli.dev.control import Request, send
lazy from ostraka._util.clock import Clock
lazy from ostraka.aio import Client

POLL_S = 0.1
DIRECTORY_S = 5.0
"""The time that a cluster which has just become ready gets to store its node directory."""
START_S = 60.0
"""The time that the node gets to start and to become pending."""
VOTERS_MIN = 3
"""A shard with fewer voters loses its quorum together with any one of them."""


async def start_pending(client: Client, clock: Clock, data_dir: Path, request: Request) -> None:
    """Send the request if it is safe, and return when the node is pending. Raises Failure."""

    async def has_directory() -> bool:
        return (await client.nodes()).version > 0

    async def is_pending() -> bool:
        nodes = (await client.nodes()).nodes
        return any(node.node == request.node and node.state == Node.PENDING and not node.problem for node in nodes)

    if not await until(clock, has_directory, clock.now() + DIRECTORY_S, poll_s=POLL_S):
        why = "the cluster has not recorded its nodes yet: check `ostraka health`, and try again"
        raise Failure(why, Exit.REFUSED)
    if await is_pending():  # An earlier command has wiped the node.
        return
    if request.wipe:
        problem = why_not_wipe(request.node, await client.nodes(), await client.shards())
        if problem:
            raise Failure(f"{request.node} was not wiped, because {problem}", Exit.REFUSED)

    send(data_dir, request)
    if not await until(clock, is_pending, clock.now() + START_S, poll_s=POLL_S):
        log = data_dir / request.node / "node.log"
        raise Failure(f"{request.node} is not pending after {START_S:.0f} s: see {log}", Exit.UNKNOWN)


def why_not_wipe(name: str, report: NodesResponse, shards: ShardsResponse) -> str | None:
    """Return why the cluster might not survive the loss of a node's data, with the remedy, or None if it would."""
    nodes = admitted(report)
    if report.moves or any(node.state == Node.LEAVING for node in nodes):
        return "another change is in progress: wait until `ostraka placement` shows that it is complete"

    down = [node.node for node in nodes if node.node != name and not node.reachable]
    if down:
        return f"{', '.join(down)} cannot be reached: wait until `ostraka health` reports a healthy cluster"

    on_node = [shard for shard in shards.shards if name in shard.replica_nodes]
    fragile = [shard.shard for shard in on_node if len(shard.replica_nodes) < VOTERS_MIN]
    if fragile:
        return (
            f"{groups_named(fragile)} would lose the quorum: run `ostraka dev --add-node` until the cluster has three "
            "nodes"
        )
    return None
