"""Remembers the recent past of nodes and moves, which is all that placement needs to know about time."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ostraka_server.base.config.sections import Placement
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.rules.placement.moves import Reason
from ostraka_server.rules.placement.view import GroupView, View
from ostraka_server.wire.membership_pb2 import Departure, Move, Observations

STARTING_S = 10.0
"""How long a node counts as starting after its admission. It first has to learn of it, and to open its replicas."""

GAP_MAX_S = 2.0
"""The longest time between two observations that counts as silence. The observer itself may have been frozen."""

STUCK_S = 60.0
"""A move is abandoned if it makes no progress for this long, plus the time that a whole copy takes."""

AVOID_S = 300.0
"""How long the target of an abandoned move is avoided."""

RETRY_S = 10.0
"""How long a group waits after an abandoned move, so that other groups get their turn."""

COOLDOWN_S = 600.0
"""How long rebalancing does not return a shard to the node from which it has moved that shard.

Only the way back is forbidden, because growing from three nodes to nine must move every shard twice.
"""


class NodeHistory:
    """Measures how long each node has been out of contact with this one."""

    def __init__(self, settings: Placement) -> None:
        self._settings = settings
        self._observed_at: float | None = None
        self._silence_s: dict[NodeId, float] = {}
        """How long each node that is down now has been unreachable."""
        self._seen: set[NodeId] = set()
        """The nodes with which this process has ever been in contact."""
        self._unstable_until: dict[NodeId, float] = {}

    def observe(
        self, nodes: Collection[NodeId], live: Collection[NodeId], now: float, of_others: Collection[Observations] = ()
    ) -> Observations:
        """Record which of the admitted nodes are in contact, and classify the others. Call it about once per second.

        A node is *silent* once it has been unreachable for `dead_after_ms`. That time does not advance while this node
        reaches no majority, because it may be the one that is cut off. `of_others` has the observations of the live
        nodes, from which a restarted node continues.
        """
        elapsed_s = 0.0 if self._observed_at is None else min(now - self._observed_at, GAP_MAX_S)
        self._observed_at = now
        self._seen.update(live)

        # Nodes that are already silent do not count toward the majority.
        down = [node for node in nodes if node not in live]
        suspected = {node for node in down if not self._is_silent(node)}
        reached_count = len(nodes) - len(down)
        has_majority = reached_count > len(suspected)
        self._extend_silences(down, elapsed_s if has_majority else 0.0)

        for node in down:
            if node not in self._seen:
                self._silence_s[node] = max(self._silence_s[node], _shortest_silence_s(node, of_others))
            # A newly admitted node that is still starting is not unstable.
            if node in self._seen or self._silence_s[node] > STARTING_S:
                self._unstable_until[node] = now + self._settings.stable_after_ms / 1000
        self._unstable_until = _unexpired(self._unstable_until, now)

        return Observations(
            unreachable=down,
            silent=filter(self._is_silent, down),
            unstable=self._unstable_until,
            silence_ms=[int(1000 * self._silence_s[node]) for node in down],
        )

    def _extend_silences(self, down: Iterable[NodeId], added_s: float) -> None:
        """Add time for the nodes that were already down, start the others at 0, and forget those that have returned."""
        earlier_s = self._silence_s
        self._silence_s = {node: earlier_s[node] + added_s if node in earlier_s else 0.0 for node in down}

    def _is_silent(self, node: NodeId) -> bool:
        dead_after_ms = self._settings.dead_after_ms  # The value 0 turns automatic repairs off.
        return dead_after_ms > 0 and 1000 * self._silence_s.get(node, 0.0) >= dead_after_ms


def _shortest_silence_s(node: NodeId, of_others: Iterable[Observations]) -> float:
    """Return for how long none of the other nodes has reached `node`."""
    silences_ms = []
    for observed in of_others:
        if node not in observed.unreachable:
            silences_ms.append(0)
        else:
            by_node = dict(zip(observed.unreachable, observed.silence_ms, strict=False))
            silences_ms.append(by_node.get(node, 0))
    return min(silences_ms, default=0) / 1000


class _Progress(NamedTuple):
    """How far a move has advanced. An earlier field outweighs all later ones, which may drop when it rises."""

    stages: int
    """The number of new voters that have a store, plus the number of those that are current."""
    applied_slots: int
    received_bytes: int
    compared_keys: int
    creating_snapshot_s: int


@dataclass(slots=True)
class _Attempt:
    """A running move, with its latest progress and the time at which that was first seen."""

    move: Move
    progress: _Progress
    progressed_at: float


class SupervisedMoves(NamedTuple):
    """The moves that continue, and those that are abandoned because they are stuck."""

    continuing: Sequence[Move]
    abandoned: Sequence[Move]


class MoveHistory:
    """Supervises the moves of one term of the system group's leader."""

    def __init__(self, settings: Placement) -> None:
        self._settings = settings
        self._attempts: dict[int, _Attempt] = {}
        self._avoided_until: dict[NodeId, float] = {}
        self._stalled_until: dict[int, float] = {}
        self._departed_until: dict[tuple[int, NodeId], float] = {}
        self._directory_version = 0

    def supervise(self, view: View, moves: Iterable[Move], now: float) -> SupervisedMoves:
        """Record the moves that are due. Return those that continue, and those that are abandoned as stuck."""
        if view.directory.version != self._directory_version:  # An operator's change must not wait for a cooldown.
            self._directory_version = view.directory.version
            self._departed_until = {}

        earlier = self._attempts
        self._attempts = {}
        abandoned = []
        for move in moves:
            group = view.groups[move.group]
            voters = view.owners(move.voters)
            assert voters is not None
            joining = voters - group.voters
            progress = _progress(group, joining)
            attempt = earlier.get(move.group)
            if attempt is None or attempt.move != move or progress > attempt.progress:
                attempt = _Attempt(move, progress, now)
            if Reason(move.reason).is_rebalancing:
                self._departed_until.update({(move.group, node): now + COOLDOWN_S for node in group.voters - voters})

            copy_s = group.size_bytes / self._settings.copy_bytes_per_s
            if now < attempt.progressed_at + STUCK_S + copy_s:
                self._attempts[move.group] = attempt
            else:
                abandoned.append(move)
                self._stalled_until[move.group] = now + RETRY_S
                self._avoided_until.update(dict.fromkeys(joining, now + AVOID_S))

        self._avoided_until = _unexpired(self._avoided_until, now)
        self._stalled_until = _unexpired(self._stalled_until, now)
        self._departed_until = _unexpired(self._departed_until, now)
        continuing = [attempt.move for attempt in self._attempts.values()]
        return SupervisedMoves(continuing, abandoned)

    @property
    def observations(self) -> Observations:
        """The targets to avoid, the groups that must wait, and the nodes to which a shard must not return yet."""
        departures = (Departure(group=group, node=node) for group, node in self._departed_until)
        return Observations(avoided=self._avoided_until, stalled=self._stalled_until, departures=departures)


def _progress(group: GroupView, joining: Collection[NodeId]) -> _Progress:
    """Return a value that increases while new voters copy the group or catch up with it, or while rows are compared.

    The time for which a snapshot is being created counts too. It grows with the shard, whatever the target.
    """
    with_store = [node for node in joining if group.has_store(node)]
    current = [node for node in joining if group.is_current(node)]
    behind = [group.replicas[node] for node in joining if node in group.replicas and node not in current]
    comparing = [notice for node, notice in group.replicas.items() if node in joining or notice.serving]
    return _Progress(
        stages=len(with_store) + len(current),
        applied_slots=sum(notice.applied_slot for notice in behind),
        received_bytes=sum(notice.received_bytes for notice in behind),
        compared_keys=sum(notice.compared_keys for notice in comparing),
        creating_snapshot_s=sum(notice.creating_snapshot_s for notice in group.replicas.values()),
    )


def _unexpired[Key](deadlines: dict[Key, float], now: float) -> dict[Key, float]:
    return {key: deadline for key, deadline in deadlines.items() if now < deadline}
