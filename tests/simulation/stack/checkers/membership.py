"""Checks the membership invariants M1 to M8 against the chosen logs and the replicas' real state.

M1  The versions of the node directory form one history, and every node uses one of them.
M2  A node is removed only after every group has chosen an entry in an epoch without it. No later seal names it.
M3  A node that has reported its own removal never opens its replicas again, and only a removed node reports it.
M4  A seal is proposed only if all new voters and a quorum of the next voters have had the group's state in their own
    stores. Every earlier slot is applied, and a quorum of the voters has had a store of each child of this epoch,
    unless that child has already moved.
M5  A replica enters an epoch only after its own store's state has reached the seal. A child's first epoch is exempt.
M6  Neither a split nor a snapshot replaces the state in a replica's own store with an older state, or revives the
    state of a deleted replica.
M7  A voter is deleted only after a later epoch has chosen an entry, and not while a child shard uses its store. The
    system group is never deleted.
M8  A store is removed only after the log has promised a later epoch than any in which the replica voted. The log is
    truncated only through chosen slots, and this tombstone is never lowered.
"""

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

from ostraka_server.base.values import Entry, ReplicaId
from ostraka_server.replica.disk.log.format import LoggedState
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.epochs import SEAL_TAG
from ostraka_server.rules.machine import ChildShard
from ostraka_server.rules.membership.directory import DIRECTORY_KEY, Directory, NodeId, State
from ostraka_server.rules.membership.roster import UNKNOWN, Roster
from ostraka_server.wire import entry_pb2
from tests.simulation.agreement import Epoch
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.stack.checkers.observer import GroupWatch


class Membership:
    """The true membership of a simulated cluster, and its checker. `Watch` reports the events."""

    def __init__(self, groups: Mapping[int, GroupWatch], child_shards: Mapping[int, tuple[int, ChildShard]]) -> None:
        self.directory = UNKNOWN
        """The latest version of the node directory that a replica of the system group has applied."""
        self.listeners: list[Callable[[], object]] = []
        """Called after each new version."""
        self._groups = groups
        self._child_shards = child_shards
        self._nodes: dict[ReplicaId, NodeId] = {}
        self._versions: dict[int, Directory] = {}
        self._replicas: dict[tuple[int, ReplicaId], Group] = {}
        self._stored_through: dict[tuple[int, ReplicaId], int] = {}
        self._entered: dict[tuple[int, ReplicaId], int] = {}
        self._deleted: set[tuple[int, ReplicaId]] = set()
        self._tombstones: dict[tuple[int, ReplicaId], LoggedState] = {}
        self._seals: set[tuple[int, bytes]] = set()
        self._stopped: set[NodeId] = set()

    def state(self, node: NodeId) -> State | None:
        """Return the state of a node in the latest stored directory, or None if it is not listed."""
        record = self.directory.node(node)
        return None if record is None else record.state

    @property
    def needed_voters(self) -> set[frozenset[NodeId]]:
        """Every set of nodes whose quorum a group needs. An epoch is needed until the next one has chosen an entry."""
        needed = (each.voters for group in self._groups for each in self._needed(group))
        return {frozenset(self._nodes.get(replica, replica) for replica in voters) for voters in needed}

    def voters(self, group: int) -> frozenset[NodeId]:
        """Return the nodes that the group's latest epoch names."""
        return frozenset(self._nodes.get(each, each) for each in self._groups[group].agreement.epoch.voters)

    def groups_of(self, node: NodeId) -> list[int]:
        """Return the groups whose latest epoch names the node."""
        return [group for group in self._groups if node in self.voters(group)]

    def _needed(self, group: int) -> list[Epoch]:
        agreement = self._groups[group].agreement
        epochs = agreement.epochs
        return epochs[-1:] if agreement.chosen_through > epochs[-1].began else epochs[-2:]

    def _epochs(self, group: int) -> dict[int, Epoch]:
        return {epoch.number: epoch for epoch in self._groups[group].agreement.epochs}

    def must_have_state(self, group: Group) -> bool:
        """Return whether a replica has had a store, or starts in its group's first epoch as a voter.

        Other replicas start empty. That includes a first voter that learns of a child shard only in a later epoch.
        """
        key, (first, *later) = (group.id, group.replica.id), self._groups[group.id].agreement.epochs
        starts_later = key in self._deleted or any(each.began <= group.applier.base for each in later)
        return key in self._stored_through or (group.replica.id in first.voters and not starts_later)

    # Events

    def opened(self, node: str, roster: Roster) -> None:
        """A process has opened its replicas."""
        if roster.own.id in self._stopped:
            raise Violation("M3", f"{node} opens its replicas, although it has stopped because it was removed")
        self._nodes.update({each.system_replica: each.id for each in roster.directory.nodes})
        self._check_version(node, roster)
        roster.listeners.append(lambda: self._check_version(node, roster))

    def stopped_as_removed(self, node: str, node_id: NodeId) -> None:
        """A process has ended with the error that its node was removed."""
        if self.state(node_id) is not State.REMOVED:
            raise Violation("M3", f"{node} stops as a removed node, but its state is {self.state(node_id)}")
        self._stopped.add(node_id)

    def observe(self, group: Group) -> None:
        """The state of a replica may have changed."""
        key = group.id, group.replica.id
        self._replicas[key] = group
        if group.has_state and not group.applier.borrows_store:
            self._stored_through[key] = max(group.machine.applied_slot, self._stored_through.get(key, 0))

    def installs(self, group: Group, slot: int) -> None:
        """A replica is about to replace its state with the state at this slot."""
        if group.has_own_store and slot < group.machine.applied_slot:
            what = f"replica {group.replica.id} of group {group.id} goes back to slot {slot}"
            raise Violation("M6", f"{what}, although it has its own store and is at slot {group.machine.applied_slot}")
        tombstone = self._tombstones.get((group.id, group.replica.id))
        if tombstone is not None and slot < tombstone.base:
            what = f"replica {group.replica.id} of group {group.id} goes back to slot {slot}"
            raise Violation("M6", f"{what}, although it was deleted at slot {tombstone.base}")

    def created(self, group: Group) -> None:
        """A replica has been opened. If it does not vote in the epoch of its promise, it needs no state for that."""
        key, epoch = (group.id, group.replica.id), self._epochs(group.id).get(group.replica.ballot.epoch)
        self.observe(group)
        if epoch is not None and group.replica.id not in epoch.voters:
            self._entered[key] = max(epoch.number, self._entered.get(key, 0))
        self.promised(group, group.replica.ballot.epoch)

    def deletes(self, group: Group, others: Collection[Group]) -> None:
        """A node stops using a replica in order to delete it. `others` are the node's other replicas."""
        key, what = (group.id, group.replica.id), f"replica {group.replica.id} of group {group.id} is deleted"
        if group.id == SYSTEM_GROUP:
            raise Violation("M7", f"{what}, although every node needs the system group")
        for epoch in self._needed(group.id):
            if group.replica.id in epoch.voters and epoch.number <= self._latest_epoch(key):
                raise Violation("M7", f"{what}, although no entry is chosen after its epoch {epoch.number}")
        for other in others:
            if other.applier.borrows_store and other.has_state and self._child_shards[other.id][0] == group.id:
                raise Violation("M7", f"{what}, although its child {other.id} uses its store")
        self._stored_through.pop(key, None)
        self._deleted.add(key)

    def store_removed(self, group: int, replica: ReplicaId, logged: LoggedState) -> None:
        """The store of a deleted replica is gone from the disk. `logged` is what the node's log has of the group."""
        key, agreement = (group, replica), self._groups[group].agreement
        what = f"the store of replica {replica} of group {group} is removed"
        voted = [each.number for each in agreement.epochs if replica in each.voters]
        voted = [number for number in voted if number <= self._latest_epoch(key)]
        if key not in self._deleted or logged.promised.epoch <= max(voted, default=0):
            raise Violation("M8", f"{what}, but its log has {logged}, and it was a voter of the epochs {voted}")
        if not logged.decided_through == logged.base <= agreement.chosen_through:
            raise Violation("M8", f"{what}, but its log has {logged}, and slot {agreement.chosen_through} is chosen")
        self._tombstones[key] = logged

    def check_tombstone(self, group: int, replica: ReplicaId, logged: LoggedState) -> None:
        """A process has opened its log or a replica. Any tombstone must still be there."""
        tombstone = self._tombstones.get((group, replica))
        if tombstone is not None and (logged.promised < tombstone.promised or logged.base < tombstone.base):
            raise Violation("M8", f"replica {replica} of group {group} has {logged} after the tombstone {tombstone}")

    def promised(self, group: Group, epoch: int) -> None:
        """A replica has appended a promise to its log."""
        key, epochs = (group.id, group.replica.id), self._epochs(group.id)
        if epoch <= self._entered.get(key, min(epochs)):
            return
        self._entered[key] = epoch
        if epoch not in epochs or self._stored_through.get(key, -1) < epochs[epoch].began:
            what = f"replica {group.replica.id} enters epoch {epoch} of group {group.id}"
            raise Violation("M5", f"{what}, but its own store's state is at slot {self._stored_through.get(key)}")

    def voted(self, group: int, entry: Entry) -> None:
        """A replica has appended a vote to its log."""
        if not entry.payload.startswith(SEAL_TAG) or (group, entry.payload) in self._seals:
            return
        self._seals.add((group, entry.payload))
        seal, watch = entry_pb2.Entry.FromString(entry.payload).seal, self._groups[group]
        current, following = self._epochs(group)[seal.epoch], {each.replica for each in seal.voters}
        what = f"the seal of epoch {seal.epoch} is proposed for slot {entry.slot} of group {group}"
        if entry.slot - 1 not in watch.states:
            raise Violation("M4", f"{what}, before the previous slot is applied")
        stored = self._with_stores(group, following)
        if following - stored - set(current.voters) or 2 * len(stored) <= len(following):
            raise Violation("M4", f"{what}, but its voters {sorted(following - stored)} have never had a store")
        for parent, child in self._child_shards.values():
            if parent == group and child.slot > current.began and self._needed(child.group)[0].number == seal.epoch:
                stored = self._with_stores(child.group, current.voters)
                if 2 * len(stored) <= len(current.voters):
                    raise Violation("M4", f"{what}, but only {sorted(stored)} have a store of its child {child.group}")

    def first_applied(self, group: Group, entry: Entry) -> None:
        """A replica is the first one that has applied this entry."""
        if entry.payload.startswith(SEAL_TAG):
            for voter in entry_pb2.Entry.FromString(entry.payload).seal.voters:
                if self.state(voter.replica) not in (State.ACTIVE, State.LEAVING):
                    raise Violation("M2", f"a seal of group {group.id} names {voter.node}, which is not admitted")
        if group.id == SYSTEM_GROUP and DIRECTORY_KEY in entry.payload:
            row = group.machine.get(DIRECTORY_KEY)
            if row is not None and (directory := Directory.decode(row.value)) != self.directory:
                self._versions.setdefault(directory.version, directory)
                self._check_successor(directory)
                self.directory = directory
                for listener in self.listeners:
                    listener()

    # Checks

    def _latest_epoch(self, key: tuple[int, ReplicaId]) -> int:
        """Return the latest epoch that a replica has entered. It enters its group's first epoch without a promise."""
        return self._entered.get(key, min(self._epochs(key[0])))

    def _with_stores(self, group: int, replicas: Collection[ReplicaId]) -> set[ReplicaId]:
        for replica in replicas:
            if (group, replica) in self._replicas:
                self.observe(self._replicas[group, replica])
        return {replica for replica in replicas if (group, replica) in self._stored_through}

    def _check_version(self, node: str, roster: Roster) -> None:
        directory = roster.directory
        if directory.version and directory != self._versions.get(directory.version):
            raise Violation(
                "M1", f"{node} uses {directory}, but the stored one is {self._versions.get(directory.version)}"
            )

    def _check_successor(self, directory: Directory) -> None:
        before = self.directory
        if directory.version != before.version + 1:
            raise Violation("M1", f"version {directory.version} of the directory follows version {before.version}")
        for old in before.nodes:
            new = directory.node(old.id)
            if new is None or new.name != old.name or (old.state is State.REMOVED and new.state is not old.state):
                raise Violation("M1", f"version {directory.version} of the directory changes {old} to {new}")
            if new.state is State.REMOVED and old.state is not State.REMOVED:
                for group in self._groups:
                    if any(new.replica_in(group) in each.voters for each in self._needed(group)):
                        raise Violation("M2", f"{new.name} is removed, but group {group} still needs it")
        names = [node.name for node in directory.in_state(State.ACTIVE)]
        if len(set(names)) < len(names):
            raise Violation("M1", f"version {directory.version} of the directory has the active nodes {names}")
