"""Validates an operator's request to add, replace or remove nodes, and computes the next node directory.

Each request is idempotent. If the directory already records it, the result is a `Change` without new records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from ostraka_server.config.parsers import is_name
from ostraka_server.membership.directory import DIRECTORY_BYTES_MAX, Directory, NodeId, NodeRecord, State
from ostraka_server.membership.roster import Applicant
from ostraka_server.placement.moves import PlannedMove, lack_of_space, no_quorum, plan
from ostraka_server.placement.view import SYSTEM_GROUP, View
from ostraka_server.wire.membership_pb2 import Notices

_UNKNOWN_SPACE = 1 << 62
"""The free space that is assumed for a pending node that has not reported any."""


class Cause(Enum):
    """Why a request is rejected."""

    INVALID = auto()
    """The request is malformed."""
    UNKNOWN_NODE = auto()
    """The cluster has no node with that name."""
    CONFLICT = auto()
    """The request contradicts the directory."""
    NOT_READY = auto()
    """The request depends on a node or a group that is not ready. This can change within moments."""


class Rejection(Exception):
    """A request is not possible. The message names the problem and the remedy."""

    def __init__(self, cause: Cause, message: str) -> None:
        super().__init__(message)
        self.cause = cause


@dataclass(frozen=True, slots=True)
class Change:
    """A valid request."""

    directory: Directory
    """The directory that records the request. It is the current version if the request was recorded before."""
    joining: Sequence[NodeId]
    leaving: Sequence[NodeId]
    view: View
    """The cluster as it will be once `directory` is stored."""
    moves: Sequence[PlannedMove]
    warnings: Sequence[str]


class Changes:
    """Decides requests against one view of the cluster. Every method raises Rejection or returns a `Change`."""

    def __init__(
        self, view: View, applicants: Mapping[str, Applicant], founders: Collection[str], with_join: Collection[NodeId]
    ) -> None:
        """`founders` has the names of the founders, and `with_join` the nodes that run with the setting `join`."""
        self._view = view
        self._directory = view.directory
        self._applicants = {name: each for name, each in applicants.items() if each.record.id not in view.nodes}
        self._founders = founders
        self._with_join = with_join

    def add(self, name: str) -> Change:
        """Admit the pending node `name`."""
        _require_names([name])
        member = self._directory.named(name)
        if member is not None and name in self._applicants:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {name} is taken by a node of the cluster: give the new node another name, or run "
                f"`ostraka node replace {name}` if it replaces that node",
            )
        if member is None:
            new = self._pending(name)
            return self._change([new], joining=[new], warnings=self._formation_warnings())
        if member.state is State.LEAVING:
            raise Rejection(
                Cause.CONFLICT, f"node {name} is leaving: run `ostraka node remove --cancel {name}` to keep it"
            )
        if member in self._directory.nodes[: len(self._founders)]:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {name} is taken by a node that founded the cluster: give the new node another name",
            )
        return self._change([], joining=[member])

    def replace(self, old_name: str, new_name: str = "") -> Change:
        """Admit the pending node `new_name`, which defaults to `old_name`, as the successor of the node `old_name`."""
        new_name = new_name or old_name
        _require_names([old_name] if new_name == old_name else [old_name, new_name])
        if (recorded := self._recorded_replacement(old_name, new_name)) is not None:
            return recorded
        old = self._member(old_name)
        self._require_no_other_change([old])
        if new_name != old_name and self._directory.named(new_name) is not None:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {new_name} is taken by a node of the cluster: give the new node another name, or run "
                f"`ostraka node remove {old_name}` to move the votes of {old_name} to the existing nodes",
            )
        new = self._pending(new_name)
        # A node that was waiting for `old` to take over its votes now hands them to `new`.
        leaving = [old, *(node for node in self._leaving if node.successor == old.id)]
        records = [new, *(replace(node, state=State.LEAVING, successor=new.id) for node in leaving)]
        change = self._change(records, joining=[new], leaving=leaving, warnings=self._formation_warnings())
        return self._require_feasible(change)

    def remove(self, names: Sequence[str]) -> Change:
        """Mark nodes as leaving, so that their votes move to the remaining nodes."""
        _require_names(names)
        nodes = [self._latest(name) for name in names]
        active = [node for node in nodes if node.state is State.ACTIVE]
        if not active:
            return self._change([], leaving=nodes)
        self._require_no_other_change(active)
        self._require_enough_nodes(active)
        return self._require_feasible(self._change([replace(n, state=State.LEAVING) for n in active], leaving=nodes))

    def cancel(self, names: Sequence[str]) -> Change:
        """Make leaving nodes active again."""
        _require_names(names)
        nodes = [self._member(name) for name in names]
        for node in nodes:
            if node.state is State.ACTIVE and any(other.name == node.name for other in self._leaving):
                raise Rejection(
                    Cause.CONFLICT,
                    f"the replacement of {node.name} under its own name cannot be cancelled: let it finish, or "
                    f"start another new node and run `ostraka node replace {node.name}` again",
                )
        return self._change([replace(n, state=State.ACTIVE, successor=0) for n in nodes if n.state is State.LEAVING])

    @property
    def _leaving(self) -> list[NodeRecord]:
        return self._directory.in_state(State.LEAVING)

    def _change(
        self,
        records: Sequence[NodeRecord],
        *,
        joining: Sequence[NodeRecord] = (),
        leaving: Sequence[NodeRecord] = (),
        warnings: Sequence[str] = (),
    ) -> Change:
        directory = self._directory.with_nodes(*records) if records else self._directory
        notices = dict(self._view.live)
        for node in joining:
            if node.id not in self._view.nodes:
                free_bytes = self._applicants[node.name].free_bytes
                notices[node.id] = Notices(free_bytes=_UNKNOWN_SPACE if free_bytes is None else free_bytes)
        view = View(directory, notices, self._view.starting)
        moves = plan(view)
        if records:
            warnings = [*warnings, *_resilience_warnings(view, moves)]
        return Change(directory, [n.id for n in joining], [n.id for n in leaving], view, moves, warnings)

    def _recorded_replacement(self, old_name: str, new_name: str) -> Change | None:
        """Return the result for a replacement that is in progress or complete, or None if the request is a new one."""
        new = self._directory.named(new_name)
        if new is None or new.state is not State.ACTIVE or (old_name == new_name and new_name in self._applicants):
            return None
        old = [node for node in self._directory.nodes if node.name == old_name and node.successor == new.id]
        if not old or (old_name != new_name and self._latest(old_name) not in old):
            return None
        warnings = []
        if old_name == new_name and all(node.state is State.REMOVED for node in old):
            if new.id not in self._view.live:  # The operator means a further replacement, whose node is not there yet.
                return None
            warnings.append(
                f"{old_name} has already been replaced: to replace it again, first start a node with an empty data "
                "directory under that name"
            )
        inherited = [node for node in self._leaving if node.successor == new.id and node not in old]
        return self._change([], joining=[new], leaving=[*old, *inherited], warnings=warnings)

    def _latest(self, name: str) -> NodeRecord:
        """Return the node that has this name, or else the last one that had it."""
        former = (node for node in reversed(self._directory.nodes) if node.name == name)
        if (node := self._directory.named(name) or next(former, None)) is not None:
            return node
        if name in self._applicants:
            raise Rejection(
                Cause.UNKNOWN_NODE,
                f"node {name} is pending and not part of the cluster: stop it, or run `ostraka node add {name}`",
            )
        members = ", ".join(sorted({node.name for node in self._directory.admitted}))
        raise Rejection(Cause.UNKNOWN_NODE, f"the cluster has no node named {name!r}: use one of {members}")

    def _member(self, name: str) -> NodeRecord:
        node = self._latest(name)
        if node.state is State.REMOVED:
            raise Rejection(
                Cause.CONFLICT,
                f"node {name} has already been removed: start a node with an empty data directory, and admit it with "
                "`ostraka node add`",
            )
        return node

    def _pending(self, name: str) -> NodeRecord:
        """Return the record of a pending node that can be admitted."""
        applicant = self._applicants.get(name)
        if applicant is None:
            live = (node.contact.replica_address for node in self._view.records(self._view.live))
            pending = f" (pending nodes: {', '.join(sorted(self._applicants))})" if self._applicants else ""
            raise Rejection(
                Cause.NOT_READY,
                f"no node named {name!r} is waiting to join{pending}: start it with an empty data directory and "
                f"`ostraka serve --node {name} --join {next(live, 'HOST:PORT')}`, check in its log that it reaches "
                "that address, and try again",
            )
        if applicant.problem:
            raise Rejection(Cause.NOT_READY, f"node {name} cannot be admitted: {applicant.problem}")
        if len(self._directory.encode()) > DIRECTORY_BYTES_MAX:
            raise Rejection(
                Cause.CONFLICT,
                f"the node directory is full, because it records all {len(self._directory.nodes)} nodes that were "
                "ever admitted: move the data to a new cluster with `ostraka dump` and `ostraka load`",
            )
        _, needed = self._view.progress(applicant.record.id)
        if applicant.free_bytes is not None and applicant.free_bytes < needed:
            raise Rejection(Cause.NOT_READY, f"node {name} has {lack_of_space(applicant.free_bytes, needed)}")
        return replace(applicant.record, state=State.ACTIVE, successor=0)

    def _require_no_other_change(self, nodes: Iterable[NodeRecord]) -> None:
        """Reject a change while a node is leaving, unless it only replaces or removes the successor of such a node."""
        leaving = self._leaving
        if not leaving or all(n.state is State.ACTIVE and any(n.id == o.successor for o in leaving) for n in nodes):
            return
        first = leaving[-1]
        successor = self._view.nodes.get(first.successor)
        names = " ".join(sorted({node.name for node in leaving}))
        if successor is None or successor.state is not State.ACTIVE:
            what, undo = f"the removal of {names}", f"cancel it with `ostraka node remove --cancel {names}`"
        else:
            what = f"the replacement of {first.name} by {successor.name}"
            undo = f"run `ostraka node replace {successor.name} NEW` if the new node has failed"
        raise Rejection(Cause.CONFLICT, f"{what} is in progress: wait until it is complete, or {undo}")

    def _require_enough_nodes(self, removed: Sequence[NodeRecord]) -> None:
        remaining = len(self._directory.in_state(State.ACTIVE)) - len(removed)
        voters = max((len(group.voters) for group in self._view.groups.values()), default=1)
        if remaining < (needed := min(voters, self._directory.replication_factor)):
            raise Rejection(
                Cause.CONFLICT,
                f"too few nodes would remain ({remaining}), because each shard needs {needed} as voters: "
                + self._remedy_for_too_few(removed, needed - remaining),
            )

    def _remedy_for_too_few(self, removed: Sequence[NodeRecord], lacking: int) -> str:
        """Return how to get enough nodes. A leaving node can stay if it is running and still has its name."""
        kept = [node.name for node in self._leaving if node.id in self._view.live]
        if len(kept) >= lacking:
            return (
                f"first keep {', '.join(kept)} with `ostraka node remove --cancel {' '.join(kept)}`, or start a new "
                f"node and run `ostraka node replace {removed[0].name} NEW`"
            )
        return "add a node first, or use `ostraka node replace`"

    def _require_feasible(self, change: Change) -> Change:
        """Return a change that makes nodes leave, if it can complete with the nodes that are live now."""
        view = change.view
        for group in view.groups.values():
            if not view.has_quorum(group):
                raise _cannot_move(group.number, no_quorum(view, group))
        if not view.is_complete:
            raise Rejection(
                Cause.NOT_READY,
                "no reachable node has reported some of the shards: check `ostraka status`, and try again",
            )
        for move in change.moves:
            if move.obstacle and not move.departing.isdisjoint(change.leaving):
                raise _cannot_move(move.group.number, move.obstacle)
        return change

    def _formation_warnings(self) -> list[str]:
        founders = [self._directory.named(name) for name in self._founders]
        if any(node is None or node.id in self._with_join for node in founders):
            return []
        return [
            f"no founder ({', '.join(sorted(self._founders))}) runs with `join`, so the founders would form a new, "
            "empty cluster if they all lost their data: set `join` in their configuration"
        ]


def _cannot_move(group: int, obstacle: str) -> Rejection:
    name = "the system group" if group == SYSTEM_GROUP else f"shard {group}"
    return Rejection(Cause.NOT_READY, f"the voters of {name} cannot be changed: {obstacle}")


def _require_names(names: Sequence[str]) -> None:
    if not names or not all(names):
        raise Rejection(Cause.INVALID, "a node name is missing: pass the name of each node")
    for name in names:
        if not is_name(name):  # The message has only the start of the name, because gRPC limits the size of errors.
            raise Rejection(Cause.INVALID, f"{name[:80]!r} is not a valid node name: see `ostraka node list`")
    name, count = Counter(names).most_common(1)[0]
    if count > 1:
        raise Rejection(Cause.INVALID, f"node {name!r} is named more than once: name each node once")


def _resilience_warnings(view: View, moves: Sequence[PlannedMove]) -> list[str]:
    """Return the ways in which the cluster will tolerate fewer failures than an operator may expect."""

    def zones(voters: Iterable[NodeId]) -> set[str]:
        return {zone for node in view.records(voters) if (zone := node.contact.zone)}

    warnings = []
    shard_moves = [move for move in moves if move.group.number != SYSTEM_GROUP]
    if lost := [move for move in shard_moves if len(zones(move.voters)) < len(zones(move.group.voters))]:
        names = ", ".join(sorted({zone for move in lost for zone in zones(move.group.voters) - zones(move.voters)}))
        warnings.append(
            f"the voters of {len(lost)} of the shards will span fewer zones, so the loss of one zone may stop them: "
            f"use a new node in zone {names} instead"
        )
    if len(view.directory.in_state(State.ACTIVE)) == 2 and all(len(g.voters) == 1 for g in view.groups.values()):
        warnings.append(
            "a cluster of two nodes has only one voter, and stops if that node fails: add a third node, and all three "
            "will vote"
        )
    return warnings
