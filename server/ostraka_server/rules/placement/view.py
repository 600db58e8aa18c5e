"""The input of all placement decisions: the node directory, combined with the latest notices of each node.

*Notices* are a node's periodic reports about its replicas and its disk. An *occupant* is an admitted node whose name no
successor has taken. The view describes a node with these terms:

    live       It is an occupant, and its current notices are known.
    starting   It is an occupant that was admitted moments ago, and has no notices yet.
    present    It is live or starting.
    dead       It is no occupant any more, or it has been unreachable for too long without being drained.

A node that has only just become unreachable is thus neither present nor dead. It keeps its votes, but gets no new ones.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from ostraka_server.base.levels import MINIMUM
from ostraka_server.rules.membership.directory import Directory, NodeId, NodeRecord, RequestedMove, State
from ostraka_server.wire.entry_pb2 import Voter
from ostraka_server.wire.membership_pb2 import Move, Notice, Notices

SYSTEM_GROUP = 0

SYSTEM_VOTERS = 5
"""The system group has at least this many voters while that many nodes are active."""

UNKNOWN_SPACE = 1 << 62
"""The free space that is assumed for a new node that has not reported any."""

LAG_SLOTS_MAX = 4096
"""A copy counts as current within this many slots. The notices of two nodes can be a second apart, and a busy group
decides up to a few thousand entries in that time."""


class Progress(NamedTuple):
    """How many bytes of a group a node has, and how many it has when its copy is complete."""

    copied_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class GroupView:
    """One group, in the latest epoch that any node reports."""

    number: int
    epoch: int
    voters: frozenset[NodeId]
    leader: NodeId | None
    """The node that serves as the leader of this epoch, or None."""
    replicas: Mapping[NodeId, Notice]
    """The notices of the live nodes about this group."""
    newest: Notice
    """The leader's notice, or else that of the most advanced replica."""

    @property
    def feature_level(self) -> int:
        """The highest feature level that any replica has applied."""
        return max(notice.feature_level for notice in self.replicas.values())

    @property
    def size_bytes(self) -> int:
        """The size of one replica."""
        return self.newest.store_bytes

    def missing_bytes(self, node: NodeId) -> int:
        """Return how much a node has yet to receive for its copy."""
        copied, total = self.progress(node)
        return total - copied

    def has_store(self, node: NodeId) -> bool:
        """Return whether a live node has the group's state, however old it is."""
        return node in self.replicas and self.replicas[node].has_store

    def is_current(self, node: NodeId) -> bool:
        """Return whether a live node has the group's state, and has applied nearly all decided entries."""
        return self.has_store(node) and self.replicas[node].applied_slot + LAG_SLOTS_MAX >= self.newest.decided_through

    def progress(self, node: NodeId) -> Progress:
        """Return the progress of a node's copy of the group."""
        notice = self.replicas.get(node, Notice())
        if notice.snapshot_bytes:
            return Progress(min(notice.received_bytes, notice.snapshot_bytes), notice.snapshot_bytes)
        if notice.has_store:
            return Progress(notice.store_bytes, notice.store_bytes)
        return Progress(0, self.newest.store_bytes)


class RunningMove(NamedTuple):
    """A move that the leader of the system group currently requests."""

    voters: frozenset[NodeId]
    reason: int


class View:
    """The state of the cluster as one node sees it at one point in time.

    The running moves and the observations are those of the system group's leader, so every node derives the same plan.
    """

    def __init__(
        self,
        directory: Directory,
        notices: Mapping[NodeId, Notices],
        recent: Collection[NodeId] = (),
        *,
        routed: Mapping[int, Sequence[str]] | None = None,
        observer: NodeId = 0,
    ) -> None:
        """Combine a directory with the current notices of each node that is in contact with this one.

        `recent` has the nodes that were admitted only moments ago, and `routed` the last known voters of each shard.
        The observations of `observer` are used while the system group has no leader.
        """
        self.directory = directory
        self._routed = routed or {}
        self._observer = observer

        self.nodes = {node.id: node for node in directory.nodes}
        occupants = {node.id for node in directory.occupants.values()}
        self.live = {node: notices[node] for node in self.nodes if node in occupants and node in notices}
        """The notices of the live nodes."""
        self.starting = {node for node in occupants if node in recent} - self.live.keys()
        """The new nodes that are not expected to send notices yet."""
        self._owners = {replica: node.id for node in directory.nodes for replica in (node.id, node.system_replica)}
        """The node of each replica ID."""
        self._active_count = len(directory.in_state(State.ACTIVE))

        self.groups = self._known_groups()
        """The groups whose voters are known, in ascending order."""
        self.requests = {request.group: request for request in directory.requested_moves}
        """The operators' moves that are pending or recent, by group."""

        system = self.groups.get(SYSTEM_GROUP)
        system_leader = None if system is None else system.leader
        leader_notices = self.live.get(system_leader or observer, Notices())
        self.running = self._running(leader_notices.moves)
        """The moves that have started and have not ended their epoch yet, by group."""
        observed = leader_notices.observations
        silent = {node for node in observed.silent if node in occupants and not self.nodes[node].is_drained}
        self.dead = (self.nodes.keys() - occupants) | (silent - self.live.keys())
        """The nodes that were removed or replaced, or have been unreachable for too long without being drained."""
        self.drain_left_ms: Mapping[NodeId, int] = observed.drain_left_ms
        self.unstable = frozenset(observed.unstable)
        """The nodes that were unreachable within the last `placement.stable_after_ms`."""
        self.avoided = frozenset(observed.avoided)
        """The targets of moves that were recently abandoned."""
        self.stalled = frozenset(observed.stalled)
        """The groups whose moves were recently abandoned."""
        self.departures = {(departure.group, departure.node) for departure in observed.departures}
        """Pairs of a group and a node from which rebalancing has recently moved it. It must not return yet."""

    def after(self, directory: Directory, admitted: Mapping[NodeId, Notices]) -> View:
        """Return the view once `directory` is stored and the `admitted` nodes have sent these notices."""
        notices = {**self.live, **admitted}
        view = View(directory, notices, self.starting, routed=self._routed, observer=self._observer)
        if directory.version != self.directory.version:  # A new directory ends the cooldowns of rebalancing.
            view.departures = set()
        return view

    @property
    def shards(self) -> list[GroupView]:
        """All groups except the system group."""
        return [group for group in self.groups.values() if group.number != SYSTEM_GROUP]

    @cached_property
    def unreported(self) -> dict[int, Sequence[str]]:
        """The shards that exist although no live node has their state, each with its last known voters."""
        children = {child.group: () for group in self.groups.values() for child in group.newest.children}
        known = {**children, **self._routed}
        return {number: voters for number, voters in known.items() if number not in self.groups}

    @property
    def is_complete(self) -> bool:
        """Whether the view has the system group and shards for all keys, so that no recent split is overlooked."""
        shards = (group.newest for group in self.shards if group.newest.has_store or group.newest.serving)
        return SYSTEM_GROUP in self.groups and not self.unreported and _cover_all_keys(shards)

    @property
    def can_store_directory(self) -> bool:
        """Whether every group is known to have the feature level that the first node directory needs."""
        return self.is_complete and self.feature_level >= MINIMUM

    @cached_property
    def suspension(self) -> str:
        """Why placement takes no automatic action, with the remedy. It is empty during normal operation."""
        if self.directory.paused:
            return "placement is paused: run `ostraka placement --resume`"

        # A dead node without votes does not count, so that it cannot suspend placement forever.
        votes = self.votes()
        nodes = [node.id for node in self.directory.occupants.values() if votes[node.id] or node.id not in self.dead]
        down = sum(not self.is_present(node) for node in nodes)
        if self.directory.is_stored and 2 * down >= len(nodes):
            return (
                f"{down} of {len(nodes)} nodes are unreachable, so placement takes no automatic action: check the "
                "network, and start those nodes or remove them with `ostraka node remove`"
            )
        return ""

    @property
    def feature_level(self) -> int:
        """The lowest feature level of any group, or 0 if no group is known."""
        return min((group.feature_level for group in self.groups.values()), default=0)

    def votes(self) -> Counter[NodeId]:
        """Return the number of groups in which each node votes."""
        return Counter(voter for group in self.groups.values() for voter in group.voters)

    def count_live(self, nodes: Iterable[NodeId]) -> int:
        """Return how many of these nodes are live."""
        return sum(node in self.live for node in nodes)

    def has_quorum(self, group: GroupView) -> bool:
        """Return whether a majority of the group's voters is live."""
        return 2 * self.count_live(group.voters) > len(group.voters)

    def is_present(self, node: NodeId) -> bool:
        """Return whether a node is live, or is expected to be within moments."""
        return node in self.live or node in self.starting

    def is_dead_in(self, group: GroupView, node: NodeId) -> bool:
        """Return whether a node is dead, and the group's leader is not in contact with it either."""
        if node not in self.dead:
            return False
        return group.leader is None or node in self.live[group.leader].observations.unreachable

    def wanted_voters(self, group: GroupView) -> int:
        """Return the number of voters that a group should have. It never shrinks for lack of nodes."""
        wanted = self.directory.replication_factor
        active = self._active_count
        if group.number == SYSTEM_GROUP and active >= SYSTEM_VOTERS:
            wanted = max(wanted, SYSTEM_VOTERS)
        if active >= wanted:
            return wanted

        # An even number of voters tolerates no more failures than one voter fewer.
        possible = active if active % 2 == 1 or self.has_lost_nodes else active - 1
        return max(min(len(group.voters), wanted), possible)

    @property
    def has_lost_nodes(self) -> bool:
        """Whether a recovery has left fewer nodes than the replication factor. All of them should then vote."""
        directory = self.directory
        return directory.recoveries > 0 and self._active_count < directory.replication_factor

    def pending_request(self, group: GroupView) -> RequestedMove | None:
        """Return the move of this group that an operator has requested and that has not happened yet, or None."""
        request = self.requests.get(group.number)
        return request if request is not None and request.epoch == group.epoch else None

    def spare_bytes(self, node: NodeId) -> int:
        """Return a node's free disk space beyond twice its reserve. It is negative if the node is running out."""
        notices = self.live.get(node)
        if notices is None:
            return UNKNOWN_SPACE if node in self.starting else 0
        return notices.free_bytes - notices.observations.reserve_bytes  # `free_bytes` already excludes one reserve.

    def owners(self, voters: Iterable[Voter]) -> frozenset[NodeId] | None:
        """Return the nodes of these voters, or None if one of them is newer than the directory."""
        replicas = [voter.replica for voter in voters]
        if any(replica not in self._owners for replica in replicas):
            return None
        return frozenset(self._owners[replica] for replica in replicas)

    def records(self, nodes: Iterable[NodeId]) -> list[NodeRecord]:
        """Return the records of these nodes, ordered by name."""
        return sorted((self.nodes[node] for node in nodes), key=lambda node: (node.name, node.id))

    def names(self, nodes: Iterable[NodeId]) -> list[str]:
        """Return the sorted names of these nodes."""
        return [node.name for node in self.records(nodes)]

    def _running(self, moves: Iterable[Move]) -> dict[int, RunningMove]:
        running = {}
        for move in moves:
            group = self.groups.get(move.group)
            voters = self.owners(move.voters)
            if group is not None and group.epoch == move.epoch and voters:
                running[move.group] = RunningMove(voters, move.reason)
        return running

    def _known_groups(self) -> dict[int, GroupView]:
        by_group: defaultdict[int, dict[NodeId, Notice]] = defaultdict(dict)
        for node, posted in self.live.items():
            for notice in posted.replicas:
                by_group[notice.group][node] = notice
        groups = (self._group(number, by_group[number]) for number in sorted(by_group))
        return {group.number: group for group in groups if group is not None}

    def _group(self, number: int, replicas: Mapping[NodeId, Notice]) -> GroupView | None:
        """Summarize the notices about a group. Return None if its voters are unknown or newer than the directory."""

        def recency(node: NodeId) -> tuple[int, ...]:
            """The most recent notice has the highest value. An earlier field outweighs all later ones."""
            notice = replicas[node]
            return (
                bool(notice.voters),
                notice.epoch,
                notice.serving,
                notice.has_store,
                notice.round,
                notice.applied_slot,
            )

        # Replicas without the group's state may report outdated voters.
        if not any(notice.has_store or notice.serving for notice in replicas.values()):
            return None

        source = max(replicas, key=recency)
        newest = replicas[source]
        voters = self.owners(newest.voters)
        if not voters:
            return None
        return GroupView(number, newest.epoch, voters, source if newest.serving else None, replicas, newest)


def add_progress(parts: Iterable[Progress]) -> Progress:
    """Return the combined progress of several copies."""
    parts = list(parts)
    return Progress(sum(part.copied_bytes for part in parts), sum(part.total_bytes for part in parts))


def _cover_all_keys(shards: Iterable[Notice]) -> bool:
    """Return whether the key ranges leave no gap. They overlap if the notice of a parent predates a split."""
    covered = b""
    for shard in sorted(shards, key=lambda shard: shard.start):
        if shard.start > covered:
            return False
        if not shard.end:
            return True
        covered = max(covered, shard.end)
    return False
