"""Describes the states of nodes and the progress of their changes, as text and as JSON.

A *group* is a shard or the system group, and a *move* changes the voters of one group. In the functions about progress,
`change` is the response with which the change began, and `report` is the current state of the cluster.
"""

from collections.abc import Iterable, Iterator, Sequence

from ostraka._core.calls.changes import groups_led, needed_copies, own_moves, pending_leaders
from ostraka._protocol.health.reports import admitted, by_name, groups_named
from ostraka.v1.cluster_pb2 import ChangeResponse, Node, NodesResponse, ShardMove, ShardPlacement
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.phrases import counted, duration

COPY_SHARE = 0.9
"""The part of a move's progress that stands for copying the data."""
_UNSET = 0
"""The value of an enum field that a message does not contain."""


def state_of(node: Node) -> str:
    """Return "pending", "active", "leaving" or "removed", or "unknown" for a state of a later release."""
    is_known = node.state != _UNSET and node.state in Node.State.values()
    return Node.State.Name(node.state).lower() if is_known else "unknown"


def nodes_json(report: NodesResponse) -> dict[str, object]:
    """Return a report as JSON, with each node's state as a word, and null for an absent successor."""
    document = as_json(report)
    document["nodes"] = [_node_json(node) for node in report.nodes]
    document["moves"] = [move_json(move) for move in report.moves]
    return document


def _node_json(node: Node) -> dict[str, object]:
    document = as_json(node) | {"state": state_of(node)}
    if not node.successor:
        document["successor"] = None
    return document


def move_json(move: ShardMove) -> dict[str, object]:
    """Return a move as JSON, with its reason as a word."""
    is_known = move.reason != _UNSET and move.reason in ShardMove.Reason.values()
    return as_json(move) | {"reason": ShardMove.Reason.Name(move.reason).lower() if is_known else "unknown"}


def note_on(node: Node, report: NodesResponse) -> str:
    """Say what a node is waiting for or doing. The result is empty for a node that is simply active or removed."""
    if node.state == Node.PENDING:
        verb = "replace" if node.node in by_name(report) else "add"
        return f"cannot be admitted: {node.problem}" if node.problem else f"waits for `ostraka node {verb} {node.node}`"
    if node.state == Node.LEAVING:
        return _note_on_leaving(node, report)
    if node.drained:
        return f"is drained for another {duration(node.drain_left_ms // 1000)}"
    if node.dead:
        return f"is dead: restart it, or run `ostraka node remove {node.node}` or `ostraka node replace {node.node}`"
    if node.state == Node.ACTIVE and node.reachable and node.copies < needed_copies(node):
        return f"is catching up: {_catch_up_progress(node)}"
    return ""


def _note_on_leaving(node: Node, report: NodesResponse) -> str:
    if node.successor:
        for other in report.nodes:
            if other.id == node.successor:
                replacement = "its new data directory" if other.node == node.node else other.node
                return f"is being replaced by {replacement}"
    return "is being removed"


def notes(report: NodesResponse) -> Iterator[str]:
    """Yield a sentence for each node that is not simply active, and for the remaining moves."""
    for node in report.nodes:
        note = note_on(node, report)
        if note:
            yield f"{node.node} {note}."
    yield from move_notes(report)


def move_notes(report: NodesResponse) -> Iterator[str]:
    """Yield a sentence about the remaining moves, and one about a pause."""
    if report.moves:
        blocked = sum(move.blocked for move in report.moves)
        moves = f"{counted(len(report.moves), 'move')} to do"
        if blocked:
            moves += f" ({blocked} blocked)"
        yield f"The cluster has {moves}; see `ostraka placement`."
    if report.paused:
        yield "Automatic repair and balancing are paused until `ostraka placement --resume`."


def voter_change(move: ShardMove) -> str:
    """Describe a move, such as "n3 -> n4", "n3 -> new n3", "+n2,n3" or "-n5"."""
    old = ",".join(move.from_nodes)
    new = ",".join(f"new {name}" if name in move.from_nodes else name for name in move.to_nodes)
    if old and new:
        return f"{old} -> {new}"
    return f"+{new}" if new else f"-{old}"


def groups_by_text(texts: Iterable[tuple[int, str]]) -> dict[str, list[int]]:
    """Return the groups that share each text, given pairs of a group and its text."""
    groups: dict[str, list[int]] = {}
    for group, text in texts:
        groups.setdefault(text, []).append(group)
    return groups


def group_lines(texts: Iterable[tuple[int, str]]) -> list[str]:
    """Return one line for each distinct text, such as "shards 1-3: TEXT", given pairs of a group and its text."""
    return [f"{groups_named(groups)}: {text}" for text, groups in groups_by_text(texts).items()]


def move_lines(moves: Sequence[ShardMove]) -> list[str]:
    """Describe moves, with one line for all the groups that change in the same way."""
    return group_lines((move.shard, voter_change(move)) for move in moves)


def obstacles(moves: Sequence[ShardMove]) -> list[str]:
    """Describe what the moves wait for, with one line for all the groups that wait for the same thing."""
    lines = group_lines((move.shard, move.waits_for) for move in moves if move.waits_for)
    return [f"waiting in {line}" for line in lines]


def displaced_leaders(shards: Sequence[ShardPlacement]) -> list[str]:
    """Say why leaders are outside the first preferred zone, with one line for each reason."""
    return group_lines((shard.shard, shard.leader_elsewhere) for shard in shards if shard.leader_elsewhere)


def move_progress(move: ShardMove) -> str:
    """Describe a running move, such as "shard 7: n3 -> n4, 120.0 of 300.0 MiB"."""
    copied = f", {_mib_of_total(move.copied_bytes, move.total_bytes)}" if move.total_bytes and move.to_nodes else ""
    return f"{groups_named([move.shard])}: {voter_change(move)}{copied}"


def completed_fraction(change: ChangeResponse, report: NodesResponse) -> float:
    """Estimate how much of a change is complete, from 0 to 1.

    While the change waits for leaders, this is the share of shards whose leader need not move. Otherwise all moves have
    the same weight, and an unfinished one counts for up to `COPY_SHARE`, in proportion to the bytes that it has copied.
    """
    pending = pending_leaders(change, report)
    if pending:
        shards = [shard for shard in report.shards if shard.shard]  # The system group does not count.
        return 1 - len(pending) / len(shards)

    remaining, planned = _moves(change, report)
    if not planned:
        return 0.0
    copied = sum(min(1.0, move.copied_bytes / move.total_bytes) for move in remaining if move.total_bytes)
    return (planned - len(remaining) + COPY_SHARE * copied) / planned


def progress_line(change: ChangeResponse, report: NodesResponse, *, is_stalled: bool) -> str:
    """Describe the state of a change. Obstacles are named only if it is stalled, because brief ones are normal."""
    parts = _node_activities(change, report, is_stalled=is_stalled)

    remaining, planned = _moves(change, report)
    running = [move for move in remaining if move.running]
    if running:
        parts.append(move_progress(running[0]))
    if remaining and (planned > 1 or not parts):
        parts.append(f"{planned - len(remaining)} of {counted(planned, 'move')} done")

    pending = pending_leaders(change, report)
    if pending:
        parts.append(f"{counted(len(pending), 'leader')} to move")

    if is_stalled:
        causes = obstacles(remaining) or displaced_leaders(pending)
        parts += causes[:1]
    if parts:
        return "; ".join(parts)

    leaving = [node.node for node in admitted(report) if node.id in change.leaving]
    if leaving:
        return f"waiting for every group to confirm the removal of {', '.join(leaving)}"
    return "waiting for leaders and replicas to catch up" if is_stalled else "finishing"


def _node_activities(change: ChangeResponse, report: NodesResponse, *, is_stalled: bool) -> list[str]:
    """Describe each joining node that still lacks groups, and the draining node if it still leads any."""
    parts = []
    for node in report.nodes:
        if node.id in change.joining and node.copies < needed_copies(node):
            activity = "is unreachable" if is_stalled and not node.reachable else "is catching up"
            parts.append(f"{node.node} {activity}")

        led = groups_led(node)
        if node.id == change.draining and led:
            parts.append(f"{node.node} still leads {counted(led, 'group')}")
    return parts


def _moves(change: ChangeResponse, report: NodesResponse) -> tuple[list[ShardMove], int]:
    """Return the moves that a change still waits for, and the number that it has in total."""
    remaining = own_moves(change, report, report.moves)
    return remaining, max(len(remaining), len(own_moves(change, report, change.moves)))


def _catch_up_progress(node: Node) -> str:
    size = f" ({_mib_of_total(node.copied_bytes, node.total_bytes)})" if node.total_bytes else ""
    return f"{node.copies} of {counted(needed_copies(node), 'group')}{size}"


def _mib_of_total(copied: int, total: int) -> str:
    return f"{min(copied, total) / 2**20:,.1f} of {total / 2**20:,.1f} MiB"
