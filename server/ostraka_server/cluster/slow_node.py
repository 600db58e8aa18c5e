"""Takes the leaderships off this node while its CPU or its disk is too slow."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from math import inf

from ostraka.clock import Clock
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.logging_setup import LogLimiter, fields
from ostraka_server.membership.directory import NodeRecord, State
from ostraka_server.membership.notices import NoticeBoard, Slowness
from ostraka_server.membership.roster import Roster
from ostraka_server.membership.successors import Candidate, Ranking, rank_as_leader
from ostraka_server.paxos.leadership import Leadership
from ostraka_server.shard.group import Group

LATE_CHECKS = 2
"""A node is too slow to lead if this many consecutive periodic checks start more than half an election timeout late."""

SLOW_S = 60.0
"""How long a node that was too slow takes no leaderships. For a slow disk, the time starts with its recovery."""

SLOW_MAX_S = 3600.0
"""`SLOW_S` doubles with each relapse up to this, so that a load which overwhelms every leader stops circling."""

log = logging.getLogger("ostraka.node")


class SlowNode:
    """Publishes whether this node is too slow to lead, and asks other voters to take over while it is.

    The leader balancer reports each of its periodic checks as either timely or late. Late checks reveal a slow CPU.
    """

    def __init__(self, replicas: Replicas, roster: Roster, board: NoticeBoard, clock: Clock) -> None:
        self._replicas = replicas
        self._roster = roster
        self._board = board
        self._clock = clock

        self._late_checks = 0
        """The number of consecutive periodic checks that have started late."""
        self._late_checks_to_yield = LATE_CHECKS
        """The number of late checks at which this node next tries to yield its leaderships."""
        self._slow_period_s = SLOW_S
        """The length of the current or last period in which this node counts as slow."""
        self._slow_until = -inf
        self._slow_cause = Slowness.CPU
        self._log_limiter = LogLimiter(clock)

    def handle_timely_check(self) -> bool:
        """Publish whether this node still counts as slow. Return whether a slow disk has made it yield leaderships."""
        self._late_checks = 0
        self._late_checks_to_yield = LATE_CHECKS
        if self._replicas.disk.speed.is_slow:
            has_yielded = self._yield_for_slow_disk()
            if has_yielded:
                return True

        self._board.slowness = self._slow_cause if self._clock.now() < self._slow_until else None
        return False

    def handle_late_check(self, late_s: float) -> None:
        """Report that this node is slow. If it stays slow, yield its leaderships to the nodes that are not.

        No election would replace it, because its heartbeats are late but not missing.
        """
        self._late_checks += 1
        self._board.slowness = Slowness.CPU  # This is published early, so that no slow node yields to another.
        self._board.on_news()
        if self._late_checks >= LATE_CHECKS:
            self._stay_slow(Slowness.CPU)

        # The attempts to yield back off exponentially. A node of a release before 0.5 does not report that it is slow,
        # so two slow nodes could otherwise keep passing the leaderships to each other.
        if self._late_checks < self._late_checks_to_yield:
            return

        yielded = self._yield_leaderships()
        if yielded:
            self._late_checks_to_yield = 2 * self._late_checks
            what = "this node is too slow to lead and is giving up leadership: check whether it has enough CPU"
            log.warning(what, extra=fields(behind_ms=round(1000 * late_s), groups=yielded))

    def _yield_for_slow_disk(self) -> bool:
        """Yield the leaderships that can do without this node's disk, and return whether there are any."""
        self._stay_slow(Slowness.DISK)
        yielded = self._yield_leaderships()
        what = "this node is too slow to lead and is giving up leadership: check its disk"
        if yielded and self._log_limiter.is_due(what):
            log.warning(what, extra=fields(sync_ms=round(1000 * self._replicas.disk.speed.tail_s), groups=yielded))
        return yielded > 0

    def _stay_slow(self, cause: Slowness) -> None:
        """Take no leaderships for a while, because this node will seem fast as soon as it has shed its load."""
        now = self._clock.now()
        if now >= self._slow_until:
            is_relapse = now < self._slow_until + SLOW_MAX_S
            self._slow_period_s = min(2 * self._slow_period_s, SLOW_MAX_S) if is_relapse else SLOW_S
        self._slow_until = now + self._slow_period_s
        self._slow_cause = cause
        self._board.slowness = cause

    def _yield_leaderships(self) -> int:
        """Ask other nodes to take over the groups that this node leads, and return the number of those groups."""
        yielded = 0
        for number, group in self._replicas.groups.items():
            lead = group.replica.leadership
            if lead is None:
                continue

            ranking = rank_as_leader(self._roster, self._board, group.id, group.replica.others)
            better = self._better_leaders(group, lead, ranking)
            ranks = {node.replica_in(number): ranking.ranks[node.id] for node in better}
            best = [replica for replica, rank in ranks.items() if rank == min(ranks.values())]
            if lead.yield_leadership(ranks, best):
                yielded += 1
        return yielded

    def _better_leaders(self, group: Group, lead: Leadership, ranking: Ranking) -> Iterator[NodeRecord]:
        """Yield the voters that would lead a group better than this slow node."""
        disk = self._replicas.disk.speed
        others = [voter for node, voter in ranking.voters.items() if node != self._roster.own.id]
        fast_voters = {voter.node.id for voter in others if self._is_fast(voter, group, lead)}

        # A voter's *supporters* are the fast voters that it can reach, including itself. They would form its quorum.
        for voter in others:
            rank = ranking.ranks[voter.node.id]
            if voter.notices is None:  # Releases before 0.3 send none.
                is_able = voter.node.state is State.ACTIVE
                supporters = fast_voters
            else:
                # A voter counts as slow for a while after it has recovered (`_stay_slow`). That must not keep the
                # leadership on a disk that is far slower now.
                has_faster_disk = disk.is_slow and voter.notices.sync_us > 0 and voter.node.id in fast_voters
                is_able = not rank.is_unfit and (has_faster_disk or not rank.is_slow)
                supporters = fast_voters.difference(voter.notices.observations.unreachable)

            # No write would become faster if the next leader or its quorum had a slow disk too.
            has_fast_quorum = voter.node.id in fast_voters and len(supporters) >= group.replica.quorum
            needs_slow_disk = disk.is_slow and not has_fast_quorum
            if is_able and not needs_slow_disk:
                yield voter.node

    def _is_fast(self, voter: Candidate, group: Group, lead: Leadership) -> bool:
        """Return whether a voter responds, and either has a faster disk than this node or sends no notices."""
        if not lead.reaches(voter.node.replica_in(group.id), self._clock.now()):
            return False
        return voter.notices is None or self._replicas.disk.speed.is_slower_than(voter.notices.sync_us)
