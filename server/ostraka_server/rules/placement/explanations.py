"""Explanations of blocked and delayed moves, each with its remedy. They do not name the group."""

from collections.abc import Iterable
from itertools import islice

from ostraka_server.rules.membership.directory import NodeId, State
from ostraka_server.rules.placement.view import GroupView, View

CAUSES_MAX = 3
"""The number of nodes for which one explanation says why they cannot take a replica."""

STALLED = "the previous attempt made no progress, and the move is retried in a few seconds"

NO_REPLICA = (
    "no reachable node has a replica: start the nodes that have one, or run `ostraka recover --lost NAME...` if their "
    "data is lost"
)

LOST_NODES = (
    "a recovery has left fewer nodes than the replication factor: add nodes with `ostraka node add`, or lower the "
    "factor with `ostraka placement --replicas`"
)


def no_quorum(view: View, group: GroupView, reachable: Iterable[NodeId] | None = None) -> str:
    """Describe a group that has lost its quorum. By default, the reachable nodes are the live ones."""
    down = view.names(group.voters.difference(view.live if reachable is None else reachable))
    return (
        f"there is no quorum, because {', '.join(down)} of the voters {', '.join(view.names(group.voters))} cannot be "
        f"reached: start those nodes, or run `ostraka recover --lost {' '.join(down)}` if their data is lost"
    )


def no_target(causes: Iterable[str]) -> str:
    """Describe a group for which no new voter can be found. `causes` has the reason for each node that is ruled out."""
    listed = list(islice(causes, CAUSES_MAX))
    if listed:
        return f"no other node can take a replica ({'; '.join(listed)}): correct that, or add a node"
    return (
        "every active node already has a replica: add a node with `ostraka node add`, or use `ostraka node replace` or "
        "`ostraka node remove` for a node that will not return"
    )


def unusable_target(view: View, node: NodeId, lacking_bytes: int) -> str:
    """Describe why a node cannot take a replica. The cause is `lacking_bytes` if there is no other."""
    record = view.nodes[node]
    if record.state is not State.ACTIVE:
        return f"node {record.name} is leaving the cluster: use an active node"
    if not view.is_present(node):
        return f"node {record.name} is unreachable: start that node, or replace it"
    if record.is_drained:
        return f"node {record.name} is drained: run `ostraka node undrain {record.name}`"
    return lack_of_space(record.name, lacking_bytes)


def lack_of_space(name: str, lacking_bytes: int) -> str:
    """Describe a disk that is too small for a node's copies."""
    return (
        f"node {name} needs {lacking_bytes:,} more bytes of free disk space to keep twice its reserve after the copy: "
        "free some space or enlarge the volume"
    )


def starting(name: str) -> str:
    """Describe a target that was admitted moments ago."""
    return f"node {name} is starting, which takes a few seconds"


def unstable(name: str) -> str:
    """Describe a target that was recently unreachable."""
    return f"node {name} was unreachable recently, and must first stay reachable for placement.stable_after_ms"


def avoided(name: str) -> str:
    """Describe the target of a move that was abandoned."""
    return f"a move to node {name} made no progress, so that node is avoided for a few minutes: check its log"
