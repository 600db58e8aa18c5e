"""Interprets the Nodes report for the status page and the metrics, so that both judge the placement in the same way."""

from collections.abc import Mapping

from ostraka._protocol.health.reports import blocked, is_under_replicated
from ostraka.v1.cluster_pb2 import NodesResponse, ShardMove, ShardPlacement, StatusResponse


def under_replicated(report: NodesResponse) -> list[int]:
    """Return the groups that have fewer live voters than they should have."""
    return [group.shard for group in report.shards if is_under_replicated(group)]


def describe_placement(report: NodesResponse, statuses: Mapping[str, StatusResponse]) -> dict[str, object]:
    """Return the data of the shard map. `statuses` has the responses of the nodes, which reveal the learners."""
    copies = {node: {replica.shard for replica in status.replicas} for node, status in statuses.items()}
    stuck = set(blocked(report))
    return {
        "replication_factor": report.replication_factor,
        "paused": report.paused,
        "suspended": report.suspended,
        "groups": [
            {
                "shard": group.shard,
                "state": _state(group),
                "blocked": group.shard in stuck,
                "leader": group.leader_node,
                "voters": list(group.voters),
                "down": [node for node in group.voters if node not in group.live_voters],
                "learners": [node for node in copies if group.shard in copies[node] and node not in group.voters],
            }
            for group in report.shards
        ],
    }


def describe_move(move: ShardMove) -> dict[str, object]:
    """Return one row of the list of moves."""
    return {
        "shard": move.shard,
        "from": list(move.from_nodes),
        "to": list(move.to_nodes),
        "state": _move_state(move),
        "reason": ShardMove.Reason.Name(move.reason).lower() if move.reason else "",
        "copied_bytes": move.copied_bytes,
        "total_bytes": move.total_bytes,
        "waits_for": move.waits_for,
    }


def _move_state(move: ShardMove) -> str:
    if move.blocked:
        return "blocked"
    return "running" if move.running else "planned"


def _state(group: ShardPlacement) -> str:
    has_quorum = 2 * len(group.live_voters) > len(group.voters)
    if not group.leader_node or not has_quorum:
        return "unavailable"
    return "under-replicated" if is_under_replicated(group) else "healthy"
