"""Interprets the Nodes report for the status page and the metrics, so that both judge the placement in the same way."""

from __future__ import annotations

from collections.abc import Mapping

from ostraka._health.reports import blocked, is_under_replicated
from ostraka.v1.cluster_pb2 import NodesResponse, ShardMove, ShardPlacement, StatusResponse


def under_replicated(report: NodesResponse) -> list[int]:
    """Return the groups that have fewer live voters than they should have."""
    return [each.shard for each in report.shards if is_under_replicated(each)]


def describe_placement(report: NodesResponse, statuses: Mapping[str, StatusResponse]) -> dict[str, object]:
    """Return the data of the shard map. `statuses` has the responses of the nodes, which reveal the learners."""
    copies = {node: {each.shard for each in status.replicas} for node, status in statuses.items()}
    stuck = set(blocked(report))
    return {
        "replication_factor": report.replication_factor,
        "paused": report.paused,
        "suspended": report.suspended,
        "groups": [
            {
                "shard": each.shard,
                "state": _state(each),
                "blocked": each.shard in stuck,
                "leader": each.leader_node,
                "voters": list(each.voters),
                "down": [node for node in each.voters if node not in each.live_voters],
                "learners": [node for node in copies if each.shard in copies[node] and node not in each.voters],
            }
            for each in report.shards
        ],
    }


def describe_move(move: ShardMove) -> dict[str, object]:
    """Return one row of the list of moves."""
    return {
        "shard": move.shard,
        "from": list(move.from_nodes),
        "to": list(move.to_nodes),
        "state": "blocked" if move.blocked else "running" if move.running else "planned",
        "reason": ShardMove.Reason.Name(move.reason).lower() if move.reason else "",
        "copied_bytes": move.copied_bytes,
        "total_bytes": move.total_bytes,
        "waits_for": move.waits_for,
    }


def _state(group: ShardPlacement) -> str:
    if not group.leader_node or 2 * len(group.live_voters) <= len(group.voters):
        return "unavailable"
    return "under-replicated" if is_under_replicated(group) else "healthy"
