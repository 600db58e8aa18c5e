"""A model of a cluster for testing placement: copies and moves complete when the test says so."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

from ostraka_server.epochs import encode_voters
from ostraka_server.membership.directory import Contact, Directory, NodeId, NodeRecord, State
from ostraka_server.membership.roster import Applicant
from ostraka_server.placement.changes import Change, Changes
from ostraka_server.placement.moves import due_moves, due_removals, plan
from ostraka_server.placement.view import View
from ostraka_server.wire.membership_pb2 import Move, Notice, Notices

STORE_BYTES = 1000
FREE_BYTES = 1_000_000


class Model:
    """The founders are named n1, n2 and so on. Each character of `zones` is the zone of one founder."""

    def __init__(self, founders: int = 3, shards: int = 2, zones: str = "") -> None:
        self._ids = count(1)
        nodes = [self._record(f"n{index + 1}", zones[index : index + 1]) for index in range(founders)]
        self.directory = Directory.of_founders(nodes).with_nodes()
        self.founders = [node.name for node in nodes]
        self.with_join = {nodes[0].id}
        self.applicants: dict[str, Applicant] = {}
        self.voters = {group: frozenset(node.id for node in nodes) for group in range(shards + 1)}
        self.epochs = dict.fromkeys(self.voters, 1)
        self.down: set[NodeId] = set()
        self.copying: set[NodeId] = set()
        """The nodes that have no stores yet."""
        self.free_bytes: dict[NodeId, int] = {}

    def _record(self, name: str, zone: str) -> NodeRecord:
        number = next(self._ids)
        return NodeRecord(number, 1000 + number, name, Contact(f"{name}:7501", f"{name}:7401", "", zone))

    def id_of(self, name: str) -> NodeId:
        node = self.directory.named(name)
        assert node is not None
        return node.id

    def voter_names(self, group: int) -> list[str]:
        return self.view().names(self.voters[group])

    def start(self, name: str, zone: str = "", problem: str = "", free_bytes: int | None = FREE_BYTES) -> None:
        """Start a pending node."""
        self.applicants[name] = Applicant(self._record(name, zone), problem, free_bytes)

    def kill(self, *names: str) -> None:
        self.down.update(map(self.id_of, names))

    def notices(self) -> dict[NodeId, Notices]:
        up = {node.id for node in self.directory.admitted if self.directory.named(node.name) is node} - self.down
        notices = {
            node: Notices(directory_version=self.directory.version, free_bytes=self.free_bytes.get(node, FREE_BYTES))
            for node in up
        }
        for group, voters in self.voters.items():
            names = {node.replica_in(group): node.name for node in self.directory.nodes if node.id in voters}
            leader = min(voters & up) if 2 * len(voters & up) > len(voters) else None
            start = bytes([group]) if group > 1 else b""
            end = bytes([group + 1]) if group and group + 1 in self.voters else b""
            full = Notice(group=group, epoch=self.epochs[group], voters=encode_voters(names), start=start, end=end)
            full.has_store, full.store_bytes, full.feature_level = True, STORE_BYTES, 10
            for node in up:
                notices[node].replicas.append(Notice(group=group) if node in self.copying else full)
                notices[node].replicas[-1].serving = node == leader
        return notices

    def view(self) -> View:
        return View(self.directory, self.notices())

    @property
    def changes(self) -> Changes:
        return Changes(self.view(), self.applicants, self.founders, self.with_join)

    def store(self, change: Change) -> Change:
        """Store the directory of a change. The applicants stay listed, as they do until they expire."""
        self.directory = change.directory
        return change

    def add(self, *names: str, zone: str = "") -> None:
        for name in names:
            self.start(name, zone)
            self.store(self.changes.add(name))

    def due(self) -> list[Move]:
        view = self.view()
        return due_moves(view, plan(view))

    def seal(self, move: Move) -> None:
        assert move.epoch == self.epochs[move.group]
        owners = {node.replica_in(move.group): node.id for node in self.directory.nodes}
        self.voters[move.group] = frozenset(owners[voter.replica] for voter in move.voters)
        self.epochs[move.group] += 1

    def remove_released(self) -> bool:
        released = due_removals(self.view())
        if released:
            self.directory = self.directory.with_nodes(*(replace(node, state=State.REMOVED) for node in released))
        return bool(released)

    def settle(self) -> int:
        """Carry out everything that is due, and return the number of seals."""
        seals = 0
        while (due := self.due()) or self.remove_released():
            for move in due:
                self.seal(move)
            seals += len(due)
            assert seals <= 2 * len(self.voters), "placement does not terminate"
        return seals
