"""Describes the states of nodes and the progress of their changes, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ostraka.cli.output.messages import as_json
from ostraka.cli.output.phrases import counted, numbers
from ostraka.v1.cluster_pb2 import ChangeResponse, Node, NodesResponse, ReplicaStatus, ShardMove

COPY_SHARE = 0.9
"""The part of a progress bar that stands for copying the data, if the change copies any."""


def state_of(node: Node) -> str:
    """Return "pending", "active", "leaving" or "removed", or "unknown" for a state of a later release."""
    return Node.State.Name(node.state).lower() if node.state and node.state in Node.State.values() else "unknown"


def admitted(report: NodesResponse) -> list[Node]:
    """Return the nodes that are active or leaving."""
    return [node for node in report.nodes if node.state in (Node.ACTIVE, Node.LEAVING)]


def by_name(report: NodesResponse) -> dict[str, Node]:
    """Return the admitted nodes by name. If a node and its replacement share a name, the replacement has it."""
    nodes = admitted(report)
    names = {node.id: node.node for node in nodes}
    return {node.node: node for node in nodes if not node.successor or names.get(node.successor) != node.node}


def role_of(node: Node) -> str:
    """Return "voter" or "learner" for an admitted node, followed by ", leaving" if it is being removed."""
    return ("voter" if node.votes else "learner") + (", leaving" if node.state == Node.LEAVING else "")


def has_only_voters(report: NodesResponse) -> bool:
    """Return whether every admitted node is active and votes in every group, so that roles need no mention."""
    return not report.moves and all(
        node.state == Node.ACTIVE and node.votes >= report.groups for node in admitted(report)
    )


def reported_leaders(replicas: Iterable[ReplicaStatus]) -> dict[int, str]:
    """Return the leader of each shard according to the replica with the highest ballot that knows one, or else ""."""
    ordered = sorted(replicas, key=lambda replica: (bool(replica.leader_node), replica.ballot_round))
    return {replica.shard: replica.leader_node for replica in ordered}


def nodes_json(report: NodesResponse) -> dict[str, object]:
    """Return a report as JSON, with each node's state as a word, and null for an absent successor."""
    document = as_json(report)
    document["nodes"] = [
        as_json(node) | {"state": state_of(node)} | ({} if node.successor else {"successor": None})
        for node in report.nodes
    ]
    return document


def note_on(node: Node, report: NodesResponse) -> str:
    """Say what a node is waiting for or doing. The result is empty for a node that is simply active or removed."""
    if node.state == Node.PENDING:
        verb = "replace" if node.node in by_name(report) else "add"
        return f"cannot be admitted: {node.problem}" if node.problem else f"waits for `ostraka node {verb} {node.node}`"
    if node.state == Node.LEAVING:
        successor = next((each.node for each in report.nodes if node.successor and each.id == node.successor), None)
        if successor is None:
            return "is being removed"
        return f"is being replaced by {'its new data directory' if successor == node.node else successor}"
    if node.state == Node.ACTIVE and node.reachable and node.copies < report.groups:
        return f"is catching up: {_copied(node, report)}"
    return ""


def notes(report: NodesResponse) -> Iterator[str]:
    """Yield a sentence for each node that is pending, leaving or catching up, and for the remaining moves."""
    yield from (f"{node.node} {note}." for node in report.nodes if (note := note_on(node, report)))
    yield from (f"Voters have yet to move in {line}." for line in move_lines(report.moves))
    yield from (f"The change is {obstacle}." for obstacle in obstacles(report.moves)[:1])


def voter_change(move: ShardMove) -> str:
    """Describe a move, such as "n3 -> n4", "n3 -> new n3", "+n2,n3" or "-n5"."""
    old = ",".join(move.from_nodes)
    new = ",".join(f"new {name}" if name in move.from_nodes else name for name in move.to_nodes)
    return f"{old} -> {new}" if old and new else f"+{new}" if new else f"-{old}"


def move_lines(moves: Sequence[ShardMove]) -> list[str]:
    """Describe moves, with one line for all the groups that change in the same way."""
    shards: dict[str, list[int]] = {}
    for move in moves:
        shards.setdefault(voter_change(move), []).append(move.shard)
    return [f"{groups_named(each)}: {change}" for change, each in shards.items()]


def obstacles(moves: Sequence[ShardMove]) -> list[str]:
    """Describe what the moves wait for, with one line for all the groups that wait for the same thing."""
    reasons = dict.fromkeys(move.waits_for for move in moves if move.waits_for)
    return [f"waiting in {groups_named([m.shard for m in moves if m.waits_for == each])}: {each}" for each in reasons]


def groups_named(shards: Sequence[int]) -> str:
    """Name groups by their shards, such as "shards 1-3 and the system group". Shard 0 is the system group."""
    ordinary = sorted(shard for shard in shards if shard)
    parts = [f"shard{'s' if len(ordinary) > 1 else ''} {numbers(ordinary)}"] if ordinary else []
    return " and ".join([*parts, "the system group"] if 0 in shards else parts)


def completed_fraction(change: ChangeResponse, report: NodesResponse) -> float:
    """Estimate how much of a change is complete, from 0 to 1."""
    joining = [node for node in report.nodes if node.id in change.joining]
    planned = max(len(change.moves), len(report.moves))
    moved = 1 - len(report.moves) / planned if planned else 1.0
    if not joining:
        return moved
    copied = sum(_copied_fraction(node, report) for node in joining) / len(joining)
    return COPY_SHARE * copied + (1 - COPY_SHARE) * moved if planned else copied


def progress_line(change: ChangeResponse, report: NodesResponse, *, is_stalled: bool) -> str:
    """Describe the state of a change. Obstacles are named only if it is stalled, because brief ones are normal."""
    parts = [
        f"{node.node} {'is unreachable' if is_stalled and not node.reachable else f'has {_copied(node, report)}'}"
        for node in report.nodes
        if node.id in change.joining and node.copies < report.groups
    ]
    if report.moves:
        planned = max(len(change.moves), len(report.moves))
        parts.append(f"voters moved in {planned - len(report.moves)} of {counted(planned, 'group')}")
    if is_stalled:
        parts += obstacles(report.moves)[:1]
    if not parts and (leaving := [node.node for node in admitted(report) if node.id in change.leaving]):
        parts.append(f"waiting for every group to confirm the removal of {', '.join(leaving)}")
    return "; ".join(parts) or "done"


def _copied_fraction(node: Node, report: NodesResponse) -> float:
    if node.copies >= report.groups:
        return 1.0
    return min(1.0, node.copied_bytes / node.total_bytes) if node.total_bytes else node.copies / report.groups


def _copied(node: Node, report: NodesResponse) -> str:
    size = f" ({node.copied_bytes / 2**20:,.1f} of {node.total_bytes / 2**20:,.1f} MiB)" if node.total_bytes else ""
    return f"{node.copies} of {counted(report.groups, 'group')}{size}"
