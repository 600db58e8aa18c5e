"""Ranks the voters of a group as its leader, by the node directory and their notices."""

from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from ostraka_server.base.values import ReplicaId
from ostraka_server.rules.membership.directory import Directory, NodeId, NodeRecord, State
from ostraka_server.rules.membership.distances import TO_KEEP, TO_RECEIVE, quorum_seconds
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.wire.membership_pb2 import Notice, Notices


class Candidate(NamedTuple):
    """One voter of a group, with its latest notices."""

    node: NodeRecord
    zone: str
    notices: Notices | None
    replica: Notice | None
    """The node's notice about its replica of the group."""


class Rank(NamedTuple):
    """How well a voter suits as the leader. A lower rank is better, and an earlier field outweighs all later ones."""

    is_unfit: bool = False
    is_slow: bool = False
    zone: int = 0
    """The position of the voter's zone among the preferred ones. All other zones share the last position."""
    is_distant: bool = False

    @property
    def location(self) -> tuple[int, bool]:
        """The part of the rank that depends on where the voter is."""
        return self.zone, self.is_distant

    def may_share_with(self, leader: Rank) -> bool:
        """Return whether the voter may take a shard from this leader only to balance their numbers of shards."""
        is_farther = self.is_distant and not leader.is_distant
        return not self.is_slow and self.zone == leader.zone and not is_farther


class Ranking:
    """The ranks of the voters of one group, which every choice of a leader uses."""

    def __init__(self, directory: Directory, voters: Sequence[Candidate], leader: NodeId | None) -> None:
        self.voters = {voter.node.id: voter for voter in voters}
        self.ranks: dict[NodeId, Rank] = {}
        self._quorum_s: dict[NodeId, float] = {}
        """The time that each voter needs to reach a quorum, if known. A voter without one never counts as distant."""
        for node, voter in self.voters.items():
            self.ranks[node] = Rank(
                is_unfit=bool(why_unfit(voter.node, voter.notices, voter.replica)),
                is_slow=voter.notices is not None and voter.notices.is_slow,
                zone=directory.zone_rank(voter.zone),
            )
            seconds = quorum_seconds(voter.notices, self.voters.keys() - {node})
            if seconds is not None:
                self._quorum_s[node] = seconds

        # Only a voter that could lead makes another one distant.
        able = {node for node, rank in self.ranks.items() if node == leader or not (rank.is_unfit or rank.is_slow)}
        self._nearest_s = min((seconds for node, seconds in self._quorum_s.items() if node in able), default=inf)
        self._mark_distant(directory, leader)

    def _mark_distant(self, directory: Directory, leader: NodeId | None) -> None:
        """Mark the voters that are much farther from a quorum than the nearest one, except in preferred zones."""
        for node, seconds in self._quorum_s.items():
            threshold = TO_KEEP if node == leader else TO_RECEIVE
            is_preferred = self.voters[node].zone in directory.leader_zones
            if not is_preferred and threshold.is_exceeded(seconds, self._nearest_s):
                self.ranks[node] = self.ranks[node]._replace(is_distant=True)

    def why_avoided(self, node: NodeId) -> str:
        """Return why a voter is too slow or too distant to lead, or ""."""
        name = self.voters[node].node.name
        notices = self.voters[node].notices
        if notices is not None and notices.is_slow:
            if notices.has_slow_disk:
                return f"the disk of node {name} is slow, or was recently: check its volume"
            return f"node {name} was recently too slow to lead: check whether it has enough CPU"
        if self.ranks[node].is_distant:
            return (
                f"node {name} needs {1000 * self._quorum_s[node]:.0f} ms to reach a quorum, and another voter only "
                f"{1000 * self._nearest_s:.0f} ms"
            )
        return ""


def why_unfit(node: NodeRecord, notices: Notices | None, replica: Notice | None) -> str:
    """Return why a voter should not lead until it returns or an operator acts, or "".

    `notices` are those of the voter's node, and `replica` is the one about the group.
    """
    if node.state is not State.ACTIVE:
        return f"node {node.name} is leaving the cluster"
    if node.is_drained:
        return f"node {node.name} is drained"
    if notices is None:
        return f"node {node.name} is unreachable"
    if notices.is_stopping:
        return f"node {node.name} is stopping"
    if notices.has_lost_files:
        return f"node {node.name} has lost data files"
    if not notices.free_bytes:
        return f"the disk of node {node.name} is full"
    if replica is not None and replica.diverged:
        return f"the replica on node {node.name} has diverged"
    return ""


def rank_as_leader(roster: Roster, board: NoticeBoard, group: int, others: Iterable[ReplicaId]) -> Ranking:
    """Rank this node, as the leader of a group, and those of the other voters that its directory has."""
    nodes = [roster.own, *filter(None, map(roster.directory.node, others))]
    voters = [
        Candidate(node, roster.contact(node).zone, board.of_node(node.id), board.of_replica(node.id, group))
        for node in nodes
    ]
    return Ranking(roster.directory, voters, roster.own.id)


def rank_successors(roster: Roster, board: NoticeBoard, group: int, others: Sequence[ReplicaId]) -> list[ReplicaId]:
    """Return the voters that may take over from a leader, the best one first.

    Only a stopping node is left out, because an unfit leader is better than none.
    """
    ranking = rank_as_leader(roster, board, group, others)
    ranks: dict[ReplicaId, Rank] = {}
    for voter in others:
        node = roster.directory.node(voter)
        if node is None:  # It is newer than this node's directory.
            ranks[voter] = Rank(is_unfit=True)
            continue

        notices = board.of_node(node.id)
        if notices is None or not notices.is_stopping:
            ranks[voter] = ranking.ranks[node.id]
    return sorted(ranks, key=ranks.__getitem__)
