"""Describes where the shards are stored, as a summary and as a map with one row for each node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ostraka._health.reports import admitted, by_name, groups_named, shortfalls
from ostraka.cli.output.nodes import displaced_leaders, move_progress, obstacles
from ostraka.cli.output.phrases import counted
from ostraka.v1.cluster_pb2 import Node, NodesResponse, ShardMove, ShardPlacement

LEADER, REPLICA, UNREACHABLE, ARRIVING, DEPARTING, ABSENT = "Lox+-."
MEANINGS = {
    LEADER: "leader",
    REPLICA: "replica",
    UNREACHABLE: "unreachable",
    ARRIVING: "moving in",
    DEPARTING: "moving out",
}
SYSTEM_LABEL = "S"
BLOCK = 10
"""The number of shards that a dense map shows without a gap."""

REASONS = {
    ShardMove.REPAIR: "to restore the replication factor",
    ShardMove.DECOMMISSION: "to empty a leaving node",
    ShardMove.SURPLUS: "to drop surplus replicas",
    ShardMove.REQUESTED: "on request",
    ShardMove.ZONES: "to use more zones",
    ShardMove.SPACE: "to free disk space",
    ShardMove.BALANCE: "to balance the nodes",
}


def headline(report: NodesResponse) -> str:
    """Summarize the placement, such as "24 shards on 6 nodes, 3 replicas each; nothing to move"."""
    shards = [shard for shard in report.shards if shard.shard]
    blocked = sum(move.blocked for move in report.moves)
    states = [
        *([f"{lacking} under-replicated"] if (lacking := sum(map(_lacks_voters, shards))) else []),
        *([f"{counted(len(report.moves) - blocked, 'move')} to do"] if len(report.moves) > blocked else []),
        *([f"{counted(blocked, 'move')} blocked"] if blocked else []),
        *(["paused"] if report.paused else ["suspended"] if report.suspended else []),
    ]
    size = f"{counted(len(shards), 'shard')} on {counted(len(admitted(report)), 'node')}"
    return f"{size}, replication factor {report.replication_factor}: {', '.join(states) or 'nothing to move'}"


def preference(zones: Sequence[str]) -> str:
    """Describe the preferred zones, such as "leaders prefer east, then west"."""
    return f"leaders prefer {', then '.join(zones) or 'no zone'}"


def leader_share(report: NodesResponse) -> str:
    """Say how far the preference, which must exist, is met, such as "east leads 5 of 6 shards"."""
    zone = report.leader_zones[0]
    led = sum(node.leaders for node in report.nodes if node.zone == zone)
    return f"{zone} leads {led} of {counted(report.groups - 1, 'shard')}"


def _lacks_voters(shard: ShardPlacement) -> bool:
    return len(shard.live_voters) < shard.wanted_voters


def map_lines(report: NodesResponse, width: int) -> Iterator[str]:
    """Yield a map with a row for each node and a column for each group, followed by its legend.

    If numbered columns do not fit in `width`, each group gets one character, and its number is written downwards.
    """
    names = list(by_name(report))
    running = {move.shard: move for move in report.moves if move.running}
    columns = [
        (
            str(shard.shard or SYSTEM_LABEL),
            [_symbol(name, shard, running.get(shard.shard, ShardMove())) for name in names],
        )
        for shard in sorted(report.shards, key=lambda shard: (not shard.shard, shard.shard))
    ]
    margin = max(map(len, ("SHARD", *names))) + 2
    digits = max((len(label) for label, _ in columns), default=1)
    if margin + len(columns) * (digits + 1) <= width:
        rows = zip(*([label, *symbols] for label, symbols in columns), strict=True)
        for name, cells in zip(("SHARD", *names), rows, strict=True):
            yield name.ljust(margin) + " ".join(cell.rjust(digits) for cell in cells)
        yield ""
    else:
        per_band = max(1, (width - margin + 1) // (BLOCK + 1)) * BLOCK
        for first in range(0, len(columns), per_band):
            yield from _dense_band(names, columns[first : first + per_band], margin)
            yield ""
    used = {symbol for _, symbols in columns for symbol in symbols}
    legend = [f"{symbol} {meaning}" for symbol, meaning in MEANINGS.items() if symbol in used]
    yield "   ".join([*legend, f"{SYSTEM_LABEL} system group"])


def _dense_band(names: Sequence[str], columns: Sequence[tuple[str, list[str]]], margin: int) -> Iterator[str]:
    digits = max(len(label) for label, _ in columns)
    rows = zip(*([*label.rjust(digits), *symbols] for label, symbols in columns), strict=True)
    for name, cells in zip((*[""] * (digits - 1), "SHARD", *names), rows, strict=True):
        blocks = ("".join(cells[first : first + BLOCK]) for first in range(0, len(cells), BLOCK))
        yield (name.ljust(margin) + " ".join(blocks)).rstrip()


def _symbol(name: str, shard: ShardPlacement, move: ShardMove) -> str:
    if name in move.to_nodes:
        return ARRIVING
    if name not in shard.voters:
        return ABSENT
    if name not in shard.live_voters:
        return UNREACHABLE
    return LEADER if name == shard.leader_node else DEPARTING if name in move.from_nodes else REPLICA


def condition_of(node: Node) -> str:
    """Return "up", "unreachable" or "dead", followed by whether the node is drained or leaving."""
    contact = "up" if node.reachable else "dead" if node.dead else "unreachable"
    return contact + ", drained" * node.drained + ", leaving" * (node.state == Node.LEAVING)


def sections(report: NodesResponse) -> Iterator[tuple[str, list[str]]]:
    """Yield a heading and its lines for each kind of problem or move that the cluster has."""
    planned: dict[str, list[int]] = {}
    for move in report.moves:
        if not move.running and not move.blocked:
            planned.setdefault(_reason(move), []).append(move.shard)
    running = [move for move in report.moves if move.running]
    found = {
        "Under-replicated": [
            *(f"{groups_named(shards)}: {lack}" for lack, shards in shortfalls(report).items()),
            *_postponed_repairs(report),
        ],
        "Moving": [
            f"{move_progress(move)}, {_reason(move)}" + f"; {move.waits_for}" * bool(move.waits_for) for move in running
        ],
        "Planned": [f"{counted(len(shards), 'move')} {why}: {groups_named(shards)}" for why, shards in planned.items()]
        + obstacles([move for move in report.moves if not move.running and not move.blocked]),
        "Blocked": [f"{groups_named(shards)}: {why}" for why, shards in _blocked(report).items()],
        "Leaders elsewhere": displaced_leaders(report.shards),
        "Avoided as leaders": _avoided_leaders(report.shards),
        "No automatic moves": [report.suspended] if report.suspended else [],
    }
    yield from ((heading, lines) for heading, lines in found.items() if lines)


def _avoided_leaders(shards: Sequence[ShardPlacement]) -> list[str]:
    affected: dict[str, list[int]] = {}
    for shard in shards:
        for why in shard.avoided_leaders:
            affected.setdefault(why, []).append(shard.shard)
    return [f"{groups_named(numbers)}: {why}" for why, numbers in affected.items()]


def _postponed_repairs(report: NodesResponse) -> Iterator[str]:
    """Explain why the replicas of unreachable nodes are not being rebuilt yet."""
    for node in by_name(report).values() if report.version else ():
        if node.state == Node.ACTIVE and node.votes and not node.reachable and not node.dead:
            until = "its drain has ended" if node.drained else "it has been unreachable for placement.dead_after_ms"
            yield f"the replicas of {node.node} are not rebuilt elsewhere until {until}"


def _reason(move: ShardMove) -> str:
    return REASONS.get(move.reason, "for another reason")


def _blocked(report: NodesResponse) -> dict[str, list[int]]:
    reasons = {move.shard: move.waits_for for move in report.moves if move.blocked}
    reasons |= {shard.shard: shard.blocked for shard in report.shards if shard.blocked}
    return {why: [shard for shard, its in reasons.items() if its == why] for why in reasons.values()}
