"""A model of a cluster for testing placement: copies and moves complete when the test says so."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from ostraka_server.rules.epochs import encode_voters
from ostraka_server.rules.membership.directory import Contact, Directory, NodeId, NodeRecord, State
from ostraka_server.rules.membership.roster import Applicant
from ostraka_server.rules.placement.changes import Change, Changes
from ostraka_server.rules.placement.moves import due_moves, due_removals
from ostraka_server.rules.placement.planner import plan
from ostraka_server.rules.placement.view import View
from ostraka_server.services.cluster.placer import HORIZON
from ostraka_server.wire.membership_pb2 import Move, Notice, Notices, Observations

STORE_BYTES = 1000
RESERVE_BYTES = 500
DISK_BYTES = 1 << 40


class Model:
    """The founders are named n1, n2 and so on. Each character of `zones` is the zone of one founder.

    Every founder votes in every group. Without `factor`, the replication factor is that of an upgraded cluster.
    """

    def __init__(self, founders: int = 3, shards: int = 2, zones: str = "", factor: int = 0) -> None:
        self._ids = count(1)
        nodes = [self._record(f"n{index + 1}", zones[index : index + 1]) for index in range(founders)]
        directory = Directory.of_founders(nodes).with_nodes()
        self.directory = replace(directory, replication_factor=factor or directory.replication_factor)
        self.founders = [node.name for node in nodes]
        self.applicants: dict[str, Applicant] = {}
        self.voters = {group: frozenset(node.id for node in nodes) for group in range(shards + 1)}
        self.epochs = dict.fromkeys(self.voters, 1)
        self.sizes = dict.fromkeys(self.voters, STORE_BYTES)
        self.down: set[NodeId] = set()
        self.disk_bytes: dict[NodeId, int] = {}
        """The space for shards beyond the reserve."""
        self.observed = Observations()
        """The observations of the system group's leader. A node that is down is dead if `silent` lists it."""
        self.requested: Sequence[Move] = ()
        """The running moves."""

    def _record(self, name: str, zone: str) -> NodeRecord:
        number = next(self._ids)
        return NodeRecord(number, 1000 + number, name, Contact(f"{name}:7501", f"{name}:7401", "", zone))

    def id_of(self, name: str) -> NodeId:
        node = self.directory.named(name)
        assert node is not None
        return node.id

    def voter_names(self, group: int) -> list[str]:
        return sorted(node.name for node in self.directory.nodes if node.id in self.voters[group])

    def place(self, group: int, names: str) -> None:
        """Set the voters of a group to the nodes with these space-separated names."""
        self.voters[group] = frozenset(map(self.id_of, names.split()))

    def replicas(self) -> dict[str, int]:
        """Return the number of shards on each active node."""
        counts = Counter(node for group, voters in self.voters.items() if group for node in voters)
        return {node.name: counts[node.id] for node in self.directory.in_state(State.ACTIVE)}

    def free_bytes(self, node: NodeId) -> int:
        used = sum(self.sizes[group] for group, voters in self.voters.items() if group and node in voters)
        return max(0, self.disk_bytes.get(node, DISK_BYTES) - used)

    def start(self, name: str, zone: str = "", problem: str = "", free_bytes: int | None = DISK_BYTES) -> None:
        """Start a pending node."""
        self.applicants[name] = Applicant(self._record(name, zone), problem, free_bytes)

    def kill(self, *names: str, for_long: bool = False) -> None:
        self.down.update(map(self.id_of, names))
        if for_long:
            self.observed.silent.extend(map(self.id_of, names))

    def notices(self) -> dict[NodeId, Notices]:
        up = {node.id for node in self.directory.occupants.values()} - self.down
        records = {node.id: node for node in self.directory.nodes}
        observed = Observations(reserve_bytes=RESERVE_BYTES, unreachable=self.down)
        observed.MergeFrom(self.observed)
        notices = {
            node: Notices(
                directory_version=self.directory.version,
                free_bytes=self.free_bytes(node),
                observations=observed,
                moves=self.requested,
            )
            for node in up
        }
        for group, voters in self.voters.items():
            names = {records[node].replica_in(group): records[node].name for node in voters}
            leader = min(voters & up) if 2 * len(voters & up) > len(voters) else None
            start = group.to_bytes(2) if group > 1 else b""
            end = (group + 1).to_bytes(2) if group and group + 1 in self.voters else b""
            full = Notice(group=group, epoch=self.epochs[group], voters=encode_voters(names), start=start, end=end)
            full.has_store, full.store_bytes, full.feature_level = True, self.sizes[group], 10
            for node in up & voters if group else up:
                notices[node].replicas.append(full)
                notices[node].replicas[-1].serving = node == leader
        return notices

    def view(self, notices: dict[NodeId, Notices] | None = None) -> View:
        notices = self.notices() if notices is None else notices
        routed = {group: self.voter_names(group) for group in self.voters if group}
        return View(self.directory, notices, routed=routed, observer=min(notices, default=0))

    @property
    def changes(self) -> Changes:
        return Changes(self.view(), self.applicants, self.founders)

    def store(self, change: Change) -> Change:
        """Store the directory of a change. The applicants stay listed, as they do until they expire."""
        self.directory = change.directory
        return change

    def add(self, *names: str, zone: str = "") -> None:
        for name in names:
            self.start(name, zone)
            self.store(self.changes.add(name))

    def admit(self, name: str, zone: str = "") -> None:
        """Add a node without validating the request, which would compute a plan."""
        self.directory = self.directory.with_nodes(self._record(name, zone))

    def due(self) -> list[Move]:
        view = self.view()
        return due_moves(view, plan(view, HORIZON))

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
        """Execute all moves and removals that are due, and return the number of seals."""
        seals = 0
        while (due := self.due()) or self.remove_released():
            for move in due:
                self.seal(move)
            seals += len(due)
            assert seals <= 15 * len(self.voters), "placement does not terminate"
        return seals
