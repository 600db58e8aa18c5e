"""Validates an operator's request to change the nodes or the placement, and computes the next node directory.

Each request is idempotent. If the directory already records it, the result is a `Change` without new records.

The requests change the state of a node as follows:

    pending -> ACTIVE    `add`, or `replace` for the new node. A pending node (an *applicant*) is not in the directory.
    ACTIVE -> LEAVING    `remove`, or `replace` for the old node, whose *successor* the new node becomes.
    LEAVING -> ACTIVE    `cancel`

A leaving node becomes REMOVED without a request, once no group needs it. Its record stays in the directory, and a new
node may take the name of the one that it replaces, so several records can have the same name.
"""

import dataclasses
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from ostraka._protocol.health.reports import groups_named
from ostraka_server.base.config.parsers import is_name
from ostraka_server.base.config.sections import REPLICATION_FACTORS, WEEK_MS
from ostraka_server.rules.membership.directory import (
    DIRECTORY_BYTES_MAX,
    Directory,
    NodeId,
    NodeRecord,
    RequestedMove,
    State,
)
from ostraka_server.rules.membership.roster import Applicant
from ostraka_server.rules.placement.explanations import NO_REPLICA, lack_of_space, no_quorum
from ostraka_server.rules.placement.leaders import active_zones, empty_zone, obstacle_to_first_zone
from ostraka_server.rules.placement.moves import PlannedMove, Reason
from ostraka_server.rules.placement.planner import plan
from ostraka_server.rules.placement.view import SYSTEM_GROUP, UNKNOWN_SPACE, GroupView, View
from ostraka_server.wire.membership_pb2 import Notices, Observations

DRAIN_MS = 3_600_000
"""The default duration of a drain."""

_QUOTED_LENGTH_MAX = 80
"""An error quotes only this many characters of an invalid name, because gRPC limits the size of errors."""


class Cause(Enum):
    """Why a request is rejected."""

    INVALID = auto()
    """The request is malformed."""
    UNKNOWN_NODE = auto()
    """The cluster has no node with that name."""
    UNKNOWN_SHARD = auto()
    """The cluster has no shard with that number."""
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

    def __init__(self, view: View, applicants: Mapping[str, Applicant], founder_names: Collection[str]) -> None:
        self._view = view
        self._directory = view.directory
        self._applicants = {
            name: applicant for name, applicant in applicants.items() if applicant.record.id not in view.nodes
        }
        self._founder_names = founder_names

    def add(self, name: str) -> Change:
        """Admit the pending node `name`."""
        _require_names([name])
        member = self._directory.named(name)
        if member is None:
            new = self._pending(name)
            change = self._change([new], joining=[new])
            return dataclasses.replace(change, warnings=[*change.warnings, *_idle_node_warnings(change, new)])

        if name in self._applicants:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {name} is taken by a node of the cluster: give the new node another name, or run "
                f"`ostraka node replace {name}` if it replaces that node",
            )
        if member.state is State.LEAVING:
            raise Rejection(
                Cause.CONFLICT, f"node {name} is leaving: run `ostraka node remove --cancel {name}` to keep it"
            )
        founders = self._directory.nodes[: len(self._founder_names)]  # The nodes are in the order of their admission.
        if member in founders:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {name} is taken by a node that founded the cluster: give the new node another name",
            )
        return self._change([], joining=[member])  # The request is a repetition.

    def replace(self, old_name: str, new_name: str = "") -> Change:
        """Admit the pending node `new_name`, which defaults to `old_name`, as the successor of the node `old_name`."""
        new_name = new_name or old_name
        _require_names([old_name] if new_name == old_name else [old_name, new_name])  # It rejects a repeated name.
        recorded = self._recorded_replacement(old_name, new_name)
        if recorded is not None:
            return recorded

        old = self._member(old_name)
        self._require_no_other_change([old])
        if new_name != old_name and self._directory.named(new_name) is not None:
            raise Rejection(
                Cause.CONFLICT,
                f"the name {new_name} is taken by a node of the cluster: give the new node another name, or run "
                f"`ostraka node remove {old_name}` to move the replicas of {old_name} to the existing nodes",
            )
        new = self._pending(new_name)

        # A node that was waiting for `old` to take over its votes now hands them to `new`.
        leaving = [old, *(node for node in self._leaving if node.successor == old.id)]
        self._require_space_on_successor(new, leaving)
        records = [new, *(dataclasses.replace(node, state=State.LEAVING, successor=new.id) for node in leaving)]
        change = self._change(records, joining=[new], leaving=leaving)
        self._require_feasible(change)
        return change

    def remove(self, names: Sequence[str]) -> Change:
        """Mark nodes as leaving, so that their votes move to the remaining nodes."""
        _require_names(names)
        nodes = [self._latest(name) for name in names]
        active = [node for node in nodes if node.state is State.ACTIVE]
        if not active:
            return self._change([], leaving=nodes)

        self._require_no_other_change(active)
        self._require_enough_nodes(active)
        records = [dataclasses.replace(node, state=State.LEAVING) for node in active]
        change = self._change(records, leaving=nodes)
        self._require_feasible(change)
        return change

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

        leaving = [node for node in nodes if node.state is State.LEAVING]
        return self._change([dataclasses.replace(node, state=State.ACTIVE, successor=0) for node in leaving])

    def drain(self, name: str, duration_ms: int = 0) -> Change:
        """Announce that a node may stop for `duration_ms`, so that it transfers its leaders and is not repaired."""
        _require_names([name])
        if duration_ms > WEEK_MS:
            raise Rejection(
                Cause.INVALID, "a drain lasts at most 7 days: use a shorter duration, or `ostraka node remove`"
            )
        node = self._member(name)
        self._require_quorums_without(node)
        return self._change([dataclasses.replace(node, drain_ms=duration_ms or DRAIN_MS)])

    def undrain(self, name: str) -> Change:
        """End the drain of a node."""
        _require_names([name])
        node = self._member(name)
        return self._change([dataclasses.replace(node, drain_ms=0)] if node.is_drained else [])

    def move(self, shard: int, source_name: str, target_name: str) -> Change:
        """Move the replica of a shard from one node to another."""
        _require_names([source_name, target_name])
        view = self._view
        source = self._member(source_name)
        target = self._member(target_name)
        if shard in view.unreported:
            raise _cannot_move(shard, NO_REPLICA)
        group = view.groups.get(shard)
        if group is None:
            raise Rejection(Cause.UNKNOWN_SHARD, f"the cluster has no shard {shard}: see `ostraka shards`")

        earlier = view.requests.get(shard)
        is_repeated = earlier is not None and (earlier.source, earlier.target) == (source.id, target.id)
        is_done = target.id in group.voters and source.id not in group.voters
        if is_repeated and (view.pending_request(group) or is_done):
            return self._change([])

        self._require_movable(group, source, target)
        request = RequestedMove(shard, group.epoch, source.id, target.id, made_in=self._directory.version + 1)
        requests_by_group = {**view.requests, shard: request}  # This replaces the shard's earlier request.
        edited = dataclasses.replace(self._directory, requested_moves=tuple(requests_by_group.values()))
        change = self._change([], edited=edited)
        self._require_move_can_start(group, change.moves)
        return change

    def configure(self, factor: int | None = None, paused: bool | None = None, *, allow_lower: bool = False) -> Change:
        """Set the replication factor, and pause or resume automatic placement. None leaves a setting as it is."""
        current = self._directory.replication_factor
        warnings = []
        if factor is not None and factor != current:
            self._require_valid_factor(factor, allow_lower=allow_lower)
            if factor == 1:
                warnings.append("with one replica, the loss of any node loses the data of its shards: keep backups")

        edited = dataclasses.replace(
            self._directory,
            replication_factor=current if factor is None else factor,
            paused=self._directory.paused if paused is None else paused,
        )
        change = self._change([], edited=edited, warnings=warnings)
        blocked = [move for move in change.moves if move.obstacle]
        if blocked and edited.replication_factor > current:
            warning = f"{len(blocked)} of the moves cannot start, because {blocked[0].obstacle}"
            return dataclasses.replace(change, warnings=[*change.warnings, warning])
        return change

    def prefer_leaders(self, zones: Sequence[str]) -> Change:
        """Set the zones in which the shards should have their leaders. Without zones, there is no preference."""
        if tuple(zones) != self._directory.leader_zones:  # A repetition is valid even if a zone has lost its nodes.
            _require_zones(zones, active_zones(self._directory))

        change = self._change([], edited=dataclasses.replace(self._directory, leader_zones=tuple(zones)))
        # A preference moves only leaders, so the planned moves of replicas are not an effect of this request.
        return dataclasses.replace(change, moves=[], warnings=_leader_warnings(change.view))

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
        edited: Directory | None = None,
    ) -> Change:
        """Return the change that stores `records`. Without records or edits, the directory stays as it is.

        `edited` is a copy of the current directory in which fields other than the nodes were changed.
        """
        directory = self._directory if edited is None else edited
        is_new = bool(records) or directory != self._directory
        if is_new:
            directory = directory.with_nodes(*records)

        admitted = {node.id: self._first_notices(node) for node in joining if node.id not in self._view.nodes}
        view = self._view.after(directory, admitted)
        moves = plan(view)

        if is_new:
            warnings = [*warnings, *self._topology_warnings(view, moves, changes_nodes=bool(joining or leaving))]
        return Change(
            directory=directory,
            joining=[node.id for node in joining],
            leaving=[node.id for node in leaving],
            view=view,
            moves=moves,
            warnings=warnings,
        )

    def _topology_warnings(self, after: View, moves: Sequence[PlannedMove], *, changes_nodes: bool) -> list[str]:
        """Return the warnings about the zones and the size of the cluster after a change."""
        directory = after.directory
        warnings: list[str] = []
        if directory.replication_factor == self._directory.replication_factor:
            warnings += _zone_warnings(after, moves)
        if changes_nodes:
            emptied = active_zones(self._directory) - active_zones(directory)
            if _lacks_third_node(after):
                warnings.append(
                    "a cluster of two nodes has only one voter, and stops if that node fails: add a third node, and "
                    "all three will vote"
                )
            warnings += [empty_zone(zone) for zone in directory.leader_zones if zone in emptied]
        return warnings

    def _first_notices(self, pending: NodeRecord) -> Notices:
        """Return the notices that a pending node is expected to send. It is assumed to have the smallest reserve."""
        free_bytes = self._applicants[pending.name].free_bytes
        reserve_bytes = min((notices.observations.reserve_bytes for notices in self._view.live.values()), default=0)
        return Notices(
            free_bytes=UNKNOWN_SPACE if free_bytes is None else free_bytes,
            observations=Observations(reserve_bytes=reserve_bytes),
        )

    def _recorded_replacement(self, old_name: str, new_name: str) -> Change | None:
        """Return the result for a replacement that is in progress or complete, or None if the request is a new one."""
        new = self._directory.named(new_name)
        if new is None or new.state is not State.ACTIVE:  # The successor has yet to be admitted, or is leaving itself.
            return None
        replaced = [node for node in self._directory.nodes if node.name == old_name and node.successor == new.id]
        if not replaced:  # `new` was admitted, but not as the successor of `old_name`.
            return None

        is_complete = all(node.state is State.REMOVED for node in replaced)
        if old_name == new_name:
            # The operator means to replace `new` in turn if a further node is pending, or if `new` has failed since.
            is_new_request = new_name in self._applicants or (is_complete and new.id not in self._view.live)
        else:
            is_new_request = self._latest(old_name) not in replaced  # Another node has taken the old name since.
        if is_new_request:
            return None

        warnings = []
        if old_name == new_name and is_complete:
            warnings.append(
                f"{old_name} has already been replaced: to replace it again, first start a node with an empty data "
                "directory under that name"
            )
        inherited = [node for node in self._leaving if node.successor == new.id and node not in replaced]
        return self._change([], joining=[new], leaving=[*replaced, *inherited], warnings=warnings)

    def _latest(self, name: str) -> NodeRecord:
        """Return the node that has this name, or else the last one that had it."""
        former = (node for node in reversed(self._directory.nodes) if node.name == name)
        node = self._directory.named(name) or next(former, None)
        if node is not None:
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
            is_pending = name in self._applicants
            remedy = "admit the new node" if is_pending else "start a node with an empty data directory, and admit it"
            raise Rejection(
                Cause.CONFLICT,
                f"node {name} has already been removed: {remedy} with `ostraka node add {name}`",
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
        return dataclasses.replace(applicant.record, state=State.ACTIVE, successor=0)

    def _require_movable(self, group: GroupView, source: NodeRecord, target: NodeRecord) -> None:
        """Reject a move unless its source votes in the group and its target does not."""
        what = _group_name(group.number)
        voters = ", ".join(self._view.names(group.voters))
        if source.id not in group.voters:
            raise Rejection(
                Cause.CONFLICT, f"node {source.name} has no replica of {what}: move it from one of {voters}"
            )
        if target.id in group.voters:
            raise Rejection(
                Cause.CONFLICT, f"node {target.name} already has a replica of {what}: choose a node other than {voters}"
            )

    def _require_move_can_start(self, group: GroupView, moves: Iterable[PlannedMove]) -> None:
        """Reject a requested move if it is blocked, or if the group has another. `moves` is the plan after it."""
        view = self._view
        shard = group.number
        requested = (move for move in moves if move.group.number == shard and move.reason is Reason.REQUESTED)
        planned = next(requested, None)  # The planner omits the request if another move of the group comes first.

        # A new request replaces an unfinished one only while the target of that one is unreachable.
        unfinished = view.pending_request(group)
        keeps_unfinished = unfinished is not None and view.is_present(unfinished.target)
        if planned is None or shard in view.running or keeps_unfinished:
            what = _group_name(shard)
            raise Rejection(
                Cause.NOT_READY, f"{what} is already moving: wait until `ostraka placement` shows no move for it"
            )
        if planned.obstacle:
            raise _cannot_move(shard, planned.obstacle)

    def _require_space_on_successor(self, new: NodeRecord, leaving: Iterable[NodeRecord]) -> None:
        """Reject a replacement if the new node has no room for all replicas of the nodes that it replaces."""
        leaving_ids = {node.id for node in leaving}
        notices = self._first_notices(new)
        groups = self._view.groups.values()
        inherited = (group for group in groups if group.number == SYSTEM_GROUP or leaving_ids & group.voters)
        needed_bytes = sum(group.size_bytes for group in inherited) + notices.observations.reserve_bytes
        if needed_bytes > notices.free_bytes:
            raise Rejection(Cause.NOT_READY, lack_of_space(new.name, needed_bytes - notices.free_bytes))

    def _require_valid_factor(self, factor: int, *, allow_lower: bool) -> None:
        current = self._directory.replication_factor
        active = len(self._directory.in_state(State.ACTIVE))
        if factor not in REPLICATION_FACTORS:
            raise Rejection(Cause.INVALID, f"the replication factor must be 1, 3, 5 or 7, not {factor}")
        if factor > active:
            raise Rejection(
                Cause.CONFLICT,
                f"a replication factor of {factor} needs {factor} active nodes, but the cluster has {active}: add "
                "nodes first",
            )
        if factor < current and not allow_lower:
            raise Rejection(
                Cause.CONFLICT,
                f"lowering the replication factor from {current} to {factor} deletes replicas, so that fewer failures "
                "are tolerated: confirm it with --yes (allow_lower in the API)",
            )

    def _require_quorums_without(self, node: NodeRecord) -> None:
        """Reject a drain if a group needs the node for its quorum. Other drained nodes count as stopped."""
        view = self._view
        staying_up = {other for other in view.live if other != node.id and not view.nodes[other].is_drained}
        for group in view.groups.values():
            move = view.running.get(group.number)
            upcoming = group.voters if move is None else move.voters
            for voters in (group.voters, upcoming):
                keeps_quorum = 2 * len(voters & staying_up) > len(voters)
                if node.id in voters and not keeps_quorum:
                    absent = ", ".join(view.names(voters - staying_up - {node.id}))
                    remedy = f"first start or undrain {absent}" if absent else "first give it at least three voters"
                    raise Rejection(
                        Cause.NOT_READY,
                        f"stopping node {node.name} would cost {_group_name(group.number)} its quorum: {remedy}",
                    )

    def _require_no_other_change(self, nodes: Iterable[NodeRecord]) -> None:
        """Reject a change while a node is leaving, unless it only replaces or removes the successor of such a node.

        The operator of one change has not planned for the effects of another. The exception allows an operator to
        replace or remove a successor that has failed.
        """
        leaving = self._leaving
        successors = {node.successor for node in leaving}
        changes_only_successors = all(node.state is State.ACTIVE and node.id in successors for node in nodes)
        if not leaving or changes_only_successors:
            return

        newest = leaving[-1]
        successor = self._view.nodes.get(newest.successor)
        names = " ".join(sorted({node.name for node in leaving}))
        if successor is None or successor.state is not State.ACTIVE:
            what = f"the removal of {names}"
            undo = f"cancel it with `ostraka node remove --cancel {names}`"
        else:
            what = f"the replacement of {newest.name} by {successor.name}"
            undo = f"run `ostraka node replace {successor.name} NEW` if the new node has failed"
        raise Rejection(Cause.CONFLICT, f"{what} is in progress: wait until it is complete, or {undo}")

    def _require_enough_nodes(self, removed: Sequence[NodeRecord]) -> None:
        remaining = len(self._directory.in_state(State.ACTIVE)) - len(removed)
        voter_count = max((len(group.voters) for group in self._view.groups.values()), default=1)
        # A small cluster has fewer voters than its factor. A group with more, such as the system group, can shrink.
        needed = min(voter_count, self._directory.replication_factor)
        if remaining < needed:
            raise Rejection(
                Cause.CONFLICT,
                f"too few nodes would remain ({remaining}), because each shard needs {needed} as voters: "
                + self._remedy_for_too_few(removed, needed - remaining),
            )

    def _remedy_for_too_few(self, removed: Sequence[NodeRecord], lacking: int) -> str:
        """Return how to get enough nodes. A leaving node can stay if it is live, which implies that it has its name."""
        kept = [node.name for node in self._leaving if node.id in self._view.live]
        if len(kept) >= lacking:
            return (
                f"first keep {', '.join(kept)} with `ostraka node remove --cancel {' '.join(kept)}`, or start a new "
                f"node and run `ostraka node replace {removed[0].name} NEW`"
            )
        return "add a node first, or use `ostraka node replace`"

    def _require_feasible(self, change: Change) -> None:
        """Reject a change that makes nodes leave, unless it can complete with the nodes that are live now."""
        view = change.view
        for group in view.groups.values():
            if not view.has_quorum(group):
                raise _cannot_move(group.number, no_quorum(view, group))
        if view.unreported:
            raise _cannot_move(next(iter(view.unreported)), NO_REPLICA)
        if not view.is_complete:
            raise Rejection(
                Cause.NOT_READY,
                "no reachable node has reported some of the shards: check `ostraka status`, and try again",
            )
        for move in change.moves:
            if move.obstacle and not move.departing.isdisjoint(change.leaving):
                raise _cannot_move(move.group.number, move.obstacle)


def _group_name(group: int) -> str:
    return "the system group" if group == SYSTEM_GROUP else f"shard {group}"


def _cannot_move(group: int, obstacle: str) -> Rejection:
    return Rejection(Cause.NOT_READY, f"the voters of {_group_name(group)} cannot be changed: {obstacle}")


def _require_names(names: Sequence[str]) -> None:
    if not names or not all(names):
        raise Rejection(Cause.INVALID, "a node name is missing: pass the name of each node")
    for name in names:
        if not is_name(name):
            raise Rejection(
                Cause.INVALID, f"{name[:_QUOTED_LENGTH_MAX]!r} is not a valid node name: see `ostraka node list`"
            )
    name, count = Counter(names).most_common(1)[0]
    if count > 1:
        raise Rejection(Cause.INVALID, f"node {name!r} is named more than once: name each node once")


def _require_zones(zones: Sequence[str], known: Collection[str]) -> None:
    for zone, count in Counter(zones).items():
        if zone not in known:
            remedy = f"use one of {', '.join(sorted(known))}" if known else "first give each node the setting `zone`"
            raise Rejection(Cause.INVALID, f"no active node is in zone {zone[:_QUOTED_LENGTH_MAX]!r}: {remedy}")
        if count > 1:
            raise Rejection(Cause.INVALID, f"zone {zone!r} is named more than once: name each zone once")


def _leader_warnings(view: View) -> list[str]:
    """Return a warning for each obstacle that keeps leaders outside the first preferred zone."""
    shards: dict[str, list[int]] = {}
    for group in view.shards:
        why = obstacle_to_first_zone(view, group)
        if why:
            shards.setdefault(why, []).append(group.number)
    return [
        f"{groups_named(numbers)} cannot be led from zone {view.directory.leader_zones[0]} for now, because {why}"
        for why, numbers in shards.items()
    ]


def _zone_warnings(view: View, moves: Iterable[PlannedMove]) -> list[str]:
    """Return a warning if some shards will span fewer zones once all moves are complete."""

    def zones(voters: Iterable[NodeId]) -> set[str]:
        return {node.contact.zone for node in view.records(voters) if node.contact.zone}

    final = {group.number: group.voters for group in view.shards}
    for move in moves:
        if move.group.number in final and not move.obstacle:
            final[move.group.number] = move.applied_to(final[move.group.number])

    shard_count = 0
    lost_zones: set[str] = set()
    for group in view.shards:
        before = zones(group.voters)
        after = zones(final[group.number])
        if len(after) < len(before):
            shard_count += 1
            lost_zones |= before - after
    if shard_count == 0:
        return []
    return [
        f"the voters of {shard_count} of the shards will span fewer zones, so the loss of one zone may stop them: "
        f"use a new node in zone {', '.join(sorted(lost_zones))} instead"
    ]


def _lacks_third_node(view: View) -> bool:
    """Return whether a cluster that should be replicated has two nodes, of which only one votes in each group."""
    has_two_nodes = len(view.directory.in_state(State.ACTIVE)) == 2
    is_replicated = any(len(group.voters) > 1 for group in view.groups.values())
    return has_two_nodes and not is_replicated and view.directory.replication_factor != 1


def _idle_node_warnings(change: Change, new: NodeRecord) -> list[str]:
    """Return a warning that says why a new node will get no shard, if that is so."""
    view = change.view
    if any(new.id in move.joining for move in change.moves if move.group.number != SYSTEM_GROUP):
        return []
    smallest = min((group.size_bytes for group in view.shards), default=0)
    if smallest > view.spare_bytes(new.id):
        why = lack_of_space(new.name, smallest - view.spare_bytes(new.id))
    elif view.suspension:
        why = view.suspension
    elif any(node.is_drained or not view.is_present(node.id) for node in view.directory.admitted):
        why = "shards are not rebalanced while one of their voters is unreachable or drained: see `ostraka placement`"
    elif _lacks_third_node(view):  # The change already has a warning that explains it.
        return []
    else:
        why = f"there are too few shards ({len(view.shards)}): split one with `ostraka split`"
    return [f"node {new.name} gets no shard for now, because {why}"]
