"""The input of all placement decisions: the node directory, combined with the latest notices of each node."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from ostraka_server.membership.directory import Directory, NodeId, NodeRecord
from ostraka_server.wire.membership_pb2 import Notice, Notices

SYSTEM_GROUP = 0

LAG_SLOTS_MAX = 4096
"""A copy counts as current within this many slots. The notices of two nodes can be a second apart, and a busy group
decides up to a few thousand entries in that time."""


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

    def has_store(self, node: NodeId) -> bool:
        """Return whether a live node has the group's state, however old it is."""
        return node in self.replicas and self.replicas[node].has_store

    def is_current(self, node: NodeId) -> bool:
        """Return whether a live node has the group's state, and has applied nearly all decided entries."""
        return self.has_store(node) and self.replicas[node].applied_slot + LAG_SLOTS_MAX >= self.newest.decided_through

    def progress(self, node: NodeId) -> tuple[int, int]:
        """Return how many bytes of the group a node has, and how many it has when its copy is complete."""
        notice = self.replicas.get(node, Notice())
        if notice.snapshot_bytes:
            return min(notice.received_bytes, notice.snapshot_bytes), notice.snapshot_bytes
        return (notice.store_bytes, notice.store_bytes) if notice.has_store else (0, self.newest.store_bytes)


class View:
    """The state of the cluster as one node sees it at one point in time."""

    def __init__(
        self, directory: Directory, notices: Mapping[NodeId, Notices], recent: Collection[NodeId] = ()
    ) -> None:
        """Combine a directory with the current notices of each node that is in contact with this one.

        `recent` has the nodes that were admitted only moments ago.
        """
        self.directory = directory
        self.nodes = {node.id: node for node in directory.nodes}
        occupants = directory.occupants.values()
        self.live = {node.id: notices[node.id] for node in occupants if node.id in notices}
        """The notices of the live nodes."""
        self.starting = {node.id for node in occupants if node.id in recent} - self.live.keys()
        """The new nodes that are not expected to send notices yet."""
        by_group: defaultdict[int, dict[NodeId, Notice]] = defaultdict(dict)
        for node, posted in self.live.items():
            for notice in posted.replicas:
                by_group[notice.group][node] = notice
        owners = {replica: node.id for node in directory.nodes for replica in (node.id, node.system_replica)}
        groups = (_group(number, by_group[number], owners) for number in sorted(by_group))
        self.groups = {group.number: group for group in groups if group is not None}
        """The groups whose voters are known, in ascending order."""

    @property
    def is_complete(self) -> bool:
        """Whether the view has the system group and shards for all keys, so that no recent split is overlooked."""
        shards = (group.newest for group in self.groups.values() if group.number != SYSTEM_GROUP)
        return SYSTEM_GROUP in self.groups and _cover_all_keys(s for s in shards if s.has_store or s.serving)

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

    def progress(self, node: NodeId) -> tuple[int, int]:
        """Return how many bytes of all groups a node has, and how many it has when its copies are complete."""
        return add_progress(group.progress(node) for group in self.groups.values())

    def records(self, nodes: Iterable[NodeId]) -> list[NodeRecord]:
        """Return the records of these nodes, ordered by name."""
        return sorted((self.nodes[node] for node in nodes), key=lambda node: (node.name, node.id))

    def names(self, nodes: Iterable[NodeId]) -> list[str]:
        """Return the sorted names of these nodes."""
        return [node.name for node in self.records(nodes)]


def add_progress(parts: Iterable[tuple[int, int]]) -> tuple[int, int]:
    """Return the sums of the copied bytes and of the total bytes of several copies."""
    parts = list(parts)
    return sum(copied for copied, _ in parts), sum(total for _, total in parts)


def _group(number: int, replicas: Mapping[NodeId, Notice], owners: Mapping[int, NodeId]) -> GroupView | None:
    """Summarize the notices about a group. Return None if its voters are unknown, or are newer than the directory."""

    def recency(node: NodeId) -> tuple[int, ...]:
        notice = replicas[node]
        return bool(notice.voters), notice.epoch, notice.serving, notice.has_store, notice.round, notice.applied_slot

    source = max(replicas, key=recency)
    newest = replicas[source]
    if not newest.voters or any(voter.replica not in owners for voter in newest.voters):
        return None
    voters = frozenset(owners[voter.replica] for voter in newest.voters)
    return GroupView(number, newest.epoch, voters, source if newest.serving else None, replicas, newest)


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
