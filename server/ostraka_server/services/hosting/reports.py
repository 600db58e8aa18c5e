"""Indexes the notices of the other nodes by group, and detects the groups whose notices have changed."""

from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.shard.snapshots.source_choice import Sources
from ostraka_server.rules.membership.directory import NodeId, NodeRecord
from ostraka_server.rules.membership.distances import TO_RECEIVE
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.membership.successors import why_unfit
from ostraka_server.services.hosting.notices import configuration_in, describes_group
from ostraka_server.wire.membership_pb2 import Notice, Notices

type _Recency = tuple[int, bool, int]
type _Summary = tuple[_Recency, bool, int, int, tuple[object, ...]]
"""Only compared as a whole. It is a plain tuple, because one is built for each notice that arrives."""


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
        self._summaries: dict[NodeId, dict[int, _Summary]] = {}
        """The `_summary` of each node's latest notice about each group."""

    @property
    def groups(self) -> Collection[int]:
        """The groups about which any node has sent a notice."""
        return self._by_group.keys()

    def update(self, node: NodeId, notices: Notices) -> list[int]:
        """Replace the notices of a node. Return the groups for which more than their progress has changed."""
        sender = self._admitted(node)
        before = self._summaries.pop(node, {})
        summaries = {}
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
        informed = (report for report in self._of(group) if describes_group(report.notice))
        return max(informed, key=lambda report: _recency(report.notice), default=None)

    def replicas(self, group: int) -> list[ReplicaId]:
        """Return the replicas that the other nodes have in a group."""
        return [report.sender.replica_in(group) for report in self._of(group)]

    def sources(self, group: int) -> Sources:
        """Describe the other replicas of a group as sources of a snapshot."""
        notices = self.notices(group)
        diverged = [replica for replica, notice in notices.items() if notice.diverged]
        with_store = sorted(replica for replica, notice in notices.items() if notice.has_store and not notice.diverged)
        store_bytes = max((notices[replica].store_bytes for replica in with_store), default=0)

        # The rounds of an epoch are above those of all earlier epochs, so the round alone finds the latest leader.
        leaders = (replica for replica in with_store if notices[replica].serving)
        leader = max(leaders, key=lambda replica: notices[replica].round, default=None)
        follower = None if leader is None else self._relieving_follower(group, leader, with_store)
        truncated_through = 0 if leader is None else notices[leader].truncated_through
        return Sources(leader, with_store, follower, diverged, store_bytes, truncated_through)

    def notices(self, group: int) -> dict[ReplicaId, Notice]:
        """Return the notice of each other replica of a group."""
        return {report.sender.replica_in(group): report.notice for report in self._of(group)}

    def is_copy_by_node(self, group: int) -> dict[str, bool]:
        """Return whether each other replica of a group is an unconfirmed copy, by node."""
        return {sender.name: notice.evidence == Notice.UNCONFIRMED_COPY for notice, sender in self._of(group)}

    def _relieving_follower(self, group: int, leader: ReplicaId, candidates: list[ReplicaId]) -> ReplicaId | None:
        """Return the first of `candidates` that should send a snapshot in place of the leader, or None."""
        reports = {report.sender.replica_in(group): report for report in self._of(group)}
        for replica in candidates:
            if replica != leader and self._can_relieve(reports[replica], reports[leader]):
                return replica
        return None

    def _can_relieve(self, follower: Report, leader: Report) -> bool:
        """Return whether a follower should send a snapshot to this node in place of the leader."""
        notice = follower.notice
        if not (notice.supports_copies and leader.notice.supports_copies):
            return False

        # A replica that is not a current voter may be far behind, or about to be deleted.
        replica = follower.sender.replica_in(notice.group)
        is_voter = notice.epoch == leader.notice.epoch and replica in configuration_in(leader.notice).voters
        if not is_voter:
            return False
        if notice.evidence != Notice.WITNESS:  # An unconfirmed copy could pass on damage from its own source.
            return False

        # The sender needs free space too, because it first writes the snapshot as a copy of its store.
        node_notices = self._board.of_node(follower.sender.id)
        if node_notices is None or node_notices.is_slow or node_notices.free_bytes < notice.store_bytes:
            return False
        if why_unfit(follower.sender, node_notices, notice):
            return False
        return self._is_as_near(follower.sender, leader.sender)

    def _is_as_near(self, follower: NodeRecord, leader: NodeRecord) -> bool:
        """Return whether a follower is known to be no farther from this node than the leader, apart from jitter."""
        roster = self._roster
        own_zone = roster.contact(roster.own).zone
        if roster.contact(leader).zone == own_zone and roster.contact(follower).zone != own_zone:
            return False

        own_notices = self._board.of_node(roster.own.id) or Notices()
        round_trip_us = own_notices.round_trip_us
        if follower.id not in round_trip_us or leader.id not in round_trip_us:
            return False
        to_follower_s = round_trip_us[follower.id] / 1e6
        to_leader_s = round_trip_us[leader.id] / 1e6
        return not TO_RECEIVE.is_exceeded(to_follower_s, to_leader_s)

    def _of(self, group: int) -> Collection[Report]:
        return self._by_group.get(group, {}).values()

    def _admitted(self, node: NodeId) -> NodeRecord | None:
        """Return the record of another node, or None unless it is the current node of its name."""
        name = self._roster.names.get(node)
        if name is None or node == self._roster.own.id:
            return None
        record = self._roster.directory.named(name)
        return record if record is not None and record.id == node else None


def _recency(notice: Notice) -> _Recency:
    """Return the sort key of a group's notices. Within an epoch, a serving leader outranks a candidate of any round."""
    return notice.epoch, notice.serving, notice.round


def _summary(notice: Notice) -> _Summary:
    """Return the parts of a notice whose change needs an immediate review."""
    return _recency(notice), notice.has_store, notice.feature_level, len(notice.children), tuple(notice.learners)
