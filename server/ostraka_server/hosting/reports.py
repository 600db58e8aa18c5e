"""Indexes the notices of the other nodes by group, and detects the groups whose notices have changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from ostraka_server.hosting.notices import describes_group
from ostraka_server.membership.directory import NodeId, NodeRecord
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.snapshots.sink import Sources
from ostraka_server.values import ReplicaId
from ostraka_server.wire.membership_pb2 import Notice, Notices


class Report(NamedTuple):
    """A notice, and the node that sent it."""

    notice: Notice
    sender: NodeRecord


class GroupReports:
    """The current notices of the other admitted nodes, by group."""

    def __init__(self, roster: Roster, board: NoticeBoard) -> None:
        self._roster = roster
        self._board = board
        self._by_group: defaultdict[int, dict[NodeId, Report]] = defaultdict(dict)
        self._summaries: dict[NodeId, dict[int, object]] = {}

    @property
    def groups(self) -> Collection[int]:
        """The groups about which any node has sent a notice."""
        return self._by_group.keys()

    def update(self, node: NodeId, notices: Notices) -> list[int]:
        """Replace the notices of a node. Return the groups for which more than their progress has changed."""
        sender = self._admitted(node)
        before, summaries = self._summaries.pop(node, {}), {}
        if sender is not None and notices.replicas:
            for notice in notices.replicas:
                self._by_group[notice.group][node] = Report(notice, sender)
                summaries[notice.group] = _summary(notice)
            self._summaries[node] = summaries
        for group in before.keys() - summaries.keys():
            del self._by_group[group][node]
        return sorted(group for group in before.keys() | summaries.keys() if before.get(group) != summaries.get(group))

    def expire(self) -> None:
        """Forget the notices of the nodes that have become silent or were removed."""
        for node in list(self._summaries):
            if self._board.of_node(node) is None or self._admitted(node) is None:
                self.update(node, Notices())

    def latest(self, group: int) -> Report | None:
        """Return the report with the latest ballot from a replica that has the group's state, or None."""
        informed = (each for each in self._of(group) if describes_group(each.notice))
        return max(informed, key=lambda each: _recency(each.notice), default=None)

    def replicas(self, group: int) -> list[ReplicaId]:
        """Return the replicas that the other nodes have in a group."""
        return [each.sender.replica_in(group) for each in self._of(group)]

    def sources(self, group: int) -> Sources:
        """Return the other replicas of a group that report a store and have not diverged, and their leader."""
        sound = (each for each in self._of(group) if each.notice.has_store and not each.notice.diverged)
        with_store = {each.sender.replica_in(group): each.notice for each in sound}
        leaders = (replica for replica, notice in with_store.items() if notice.serving)
        return Sources(max(leaders, key=lambda replica: with_store[replica].round, default=None), sorted(with_store))

    def is_copy(self, group: int) -> dict[str, bool]:
        """Return whether each other replica of a group is an unconfirmed copy, by node."""
        return {each.sender.name: each.notice.evidence == Notice.UNCONFIRMED_COPY for each in self._of(group)}

    def _of(self, group: int) -> Collection[Report]:
        return self._by_group.get(group, {}).values()

    def _admitted(self, node: NodeId) -> NodeRecord | None:
        name = self._roster.names.get(node)
        record = None if name is None or node == self._roster.own.id else self._roster.directory.named(name)
        return record if record is not None and record.id == node else None


def _recency(notice: Notice) -> tuple[int, bool, int]:
    return notice.epoch, notice.serving, notice.round


def _summary(notice: Notice) -> object:
    return _recency(notice), notice.has_store, notice.feature_level, len(notice.children), tuple(notice.learners)
