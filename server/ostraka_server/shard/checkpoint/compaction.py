"""Automatic compaction: the leader of a group discards the history that exceeds the configured limits.

A revision is kept if it is younger than `age_ms` and among the newest `revisions`. A compaction is an ordinary command
in the log, so a new leader needs no state to continue. It never passes a compaction hold (`holds.py`). Ages do not
depend on the node's wall clock (`ages.py`).
"""

from __future__ import annotations

from math import inf
from typing import Protocol

from ostraka.clock import Clock, WallClock
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import CompactRequest
from ostraka_server.calls.call import Call
from ostraka_server.levels import Level
from ostraka_server.machine import Machine
from ostraka_server.shard.checkpoint.ages import RevisionAges
from ostraka_server.shard.checkpoint.holds import NEW_LEADER_GRACE_S
from ostraka_server.shard.group import Group
from ostraka_server.values import Ballot

CHECK_INTERVAL_S = 5.0
"""How often a leader checks whether a compaction is due."""

MIN_SHARE_DIVISOR = 10
"""A compaction is proposed only if it discards at least 1/10 of the history."""

MARK_TIME_AFTER_S = 60.0
"""How long reads at the current time may fail because of a wrong clock, before a leader records the time again.

The next write does that too. The delay keeps a leader whose own clock is briefly wrong from affecting idle shards.
"""


class HistoryLimits(Protocol):
    """How much of a shard's history automatic compaction keeps, by age and by revisions. 0 disables a limit."""

    @property
    def age_ms(self) -> int: ...
    @property
    def revisions(self) -> int: ...


def due(machine: Machine, by_age: int, limits: HistoryLimits, held: int | None = None) -> int | None:
    """Return the revision to which a shard's history should be compacted, or None if that would discard too little.

    `by_age` is the newest revision that has reached the age limit. `held` is the oldest revision that must stay
    readable, if there is one.
    """
    revision = machine.revision
    by_number = revision - limits.revisions if limits.revisions else 1
    oldest, wanted = max(1, machine.compact_revision), min(max(by_age, by_number), held or revision)
    return wanted if wanted > oldest and (wanted - oldest) * MIN_SHARE_DIVISOR >= revision - oldest else None


class Compactor:
    """Periodically compacts the revision history of one shard, while this replica is its leader."""

    def __init__(self, group: Group, limits: HistoryLimits, clock: Clock, wall: WallClock) -> None:
        self._group = group
        self._limits = limits
        self._clock = clock
        self._wall = wall
        self.is_short_of_space = False
        """Whether the shard rejects new data because a disk is full."""
        self._ages = RevisionAges(limits.age_ms / 1000)
        self._time_unknown_since = inf
        self._ballot: Ballot | None = None
        self._leads_since = inf
        """The time of the first check at which this replica led under `_ballot`."""

    async def run(self) -> None:
        """Check every `CHECK_INTERVAL_S` whether the shard's history needs a compaction, and propose it if so."""
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            if not self._group.lost:
                self._compact_if_due()
                self._discard_changes_if_due()
                self._mark_time_if_due()

    def _mark_time_if_due(self) -> None:
        """Record the current time in a shard whose last write has a time that is evidently wrong."""
        group, now, now_ms = self._group, self._clock.now(), self._wall.unix_ms()
        is_able = group.replica.serving and group.machine.level >= Level.HEALING_TIMES
        if not is_able or group.machine.knows_revision_at(now_ms, now_ms):
            self._time_unknown_since = inf
        elif now >= self._time_unknown_since + MARK_TIME_AFTER_S:
            self._time_unknown_since = inf
            group.proposer.propose_empty(marks_time=True)
        else:
            self._time_unknown_since = min(self._time_unknown_since, now)

    def _may_lack_holds(self) -> bool:
        """Return whether an earlier leader may have had holds that their clients have not renewed with this one yet."""
        leadership = self._group.replica.leadership
        is_first_leader = leadership is not None and leadership.barrier == 1
        if is_first_leader or self._group.machine.level < Level.BACKUPS:
            return False
        return self._clock.now() < self._leads_since + NEW_LEADER_GRACE_S

    def _compact_if_due(self) -> None:
        group = self._group
        # Followers track ages too, so that a change of leader does not postpone compaction.
        by_age = self._ages.newest_aged(group.machine, self._clock.now()) if self._limits.age_ms else 1
        if not group.replica.serving:
            return
        if self._ballot != group.replica.ballot:
            self._ballot, self._leads_since = group.replica.ballot, self._clock.now()
        if self._may_lack_holds():
            return
        revision = due(group.machine, by_age, self._limits, group.holds.oldest())
        if revision is not None:
            self._propose(revision)

    def _discard_changes_if_due(self) -> None:
        """On a full disk, free the values that the compaction revision itself has replaced or deleted.

        They would normally go with the next compaction, but that needs a later revision, which may never come.
        """
        machine = self._group.machine
        if not (self.is_short_of_space and self._group.replica.serving and machine.level >= Level.DISCARDING_CHANGES):
            return
        if machine.compact_revision and machine.check_changes(machine.compact_revision - 1) is None:
            self._propose(0)

    def _propose(self, revision: int) -> None:
        command = Command(compact=CompactRequest(revision=revision))
        deadline = self._clock.now() + CHECK_INTERVAL_S
        # The call is marked as forwarded so that it is not sent to a new leader, which runs its own check.
        self._group.submit(Call(command.SerializeToString(), command, deadline, lambda reply: None, forwarded=True))
