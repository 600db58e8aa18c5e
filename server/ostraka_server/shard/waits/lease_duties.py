"""What the leader of a group does for its leases and locks: it tells the time by which they end, lets calls wait for
their turn, and takes out of the queues those who are gone."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from math import inf

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.call import Call
from ostraka_server.calls.responses import ReplyBuilder
from ostraka_server.levels import Level
from ostraka_server.logging_setup import fields
from ostraka_server.machine import KeyRange
from ostraka_server.paxos import Replica
from ostraka_server.shard.applier import Applier
from ostraka_server.shard.waits.group_time import GroupTime
from ostraka_server.shard.waits.lock_waits import LockWaits
from ostraka_server.values import NO_BALLOT

log = logging.getLogger("ostraka.locks")

Propose = Callable[[float, int, Sequence[Command]], int]
"""Has an entry proposed, at this moment and time of the group, with these commands; gives its slot."""


class LeaseDuties:
    """One group's on this node. Idle unless the replica leads."""

    def __init__(
        self, answers: ReplyBuilder, replica: Replica, applier: Applier, now: Callable[[], float], propose: Propose
    ) -> None:
        self._answers = answers
        self._replica = replica
        self._applier = applier
        self._now = now
        self._propose = propose
        self._time = GroupTime(replica.config.election_timeout_s)
        self._waits = LockWaits(self.answer)
        self._proposed = 0
        self._ballot = NO_BALLOT

    @property
    def are_on(self) -> bool:
        """Whether this replica does them."""
        return self._time.runs

    @property
    def waiting(self) -> bool:
        """Whether calls wait here."""
        return bool(self._waits)

    @property
    def deadline(self) -> float:
        """When `lead` can propose something that is due. What keeps it from that ends with a turn of its own."""
        if not self._time.runs:
            return inf
        machine, absent_at = self._applier.machine, self._waits.absent_at
        due_at = self._time.due_at(machine.lessor.leases.next_deadline_ms)
        if absent_at is not None:
            due_at = min(due_at, absent_at)
        if due_at == inf or not self._replica.has_room or self._proposed > machine.applied_slot or self._applier.lags:
            return inf
        return due_at

    def tell_time(self, now: float) -> int:
        """The group's time, for an entry that is proposed now; 0 where it carries none."""
        return self._time.tell(now) if self._time.runs else 0

    def lead(self, now: float) -> None:
        """Once a turn, while the replica leads and has applied what is decided."""
        replica, leasing = self._replica, self._applier.machine.lessor
        if self._applier.machine.level < Level.LEASES or not replica.serving:
            return
        if self._ballot != replica.ballot:  # it may have led before, and another one since
            self._ballot = replica.ballot
            self._time.stop()
        if not self._time.runs:
            if self._applier.machine.applied_slot < replica.decided_through:
                return
            self._time.begin(leasing.leases.time_ms, now)
            self._waits.begin(leasing.locks, now)
        if now >= self.deadline:
            gone = [Command(release=release) for release in self._waits.take_absent(now)]
            self._proposed = self._propose(now, self._time.tell(now), gone)

    def stop(self) -> list[Call]:
        """Another replica leads, which is to have the calls that wait here."""
        self._time.stop()
        return self._waits.give_up()

    def let_go(self, domain: KeyRange) -> Sequence[Call]:
        """The shard was split: the calls that wait for locks which are another one's now."""
        return self._waits.let_go(domain.has)

    def notice(self, calls: Sequence[Call]) -> None:
        """An entry was applied that carried these calls."""
        changes = self._applier.machine.lessor.locks.changes
        if changes and self._time.runs:
            self._waits.notice(changes, self._now())
            self._applier.stats.locks.note(changes)
            _log_forced(calls)

    def wait(self, call: Call) -> bool:
        """Answer a call when something has happened. False where it has already, as far as this replica knows."""
        return self.are_on and not self._applier.lost and self._waits.take(call, self._applier.machine.lessor.locks)

    def answer(self, call: Call) -> Reply:
        """How things stand with leases or locks."""
        now, machine = self._now(), self._applier.machine
        return self._answers.to_leasing(call, machine, self._replica.ballot.round, self._time.ms(now), now)

    def expire(self, now: float) -> None:
        """Answer the calls whose deadline has passed."""
        self._waits.expire(now)


def _log_forced(calls: Sequence[Call]) -> None:
    """Who has taken a lock from its holder."""
    for kind, request in (part for call in calls for part in call.parts):
        if kind == "release" and request.force:
            name, reason = request.name.decode(errors="backslashreplace"), request.reason or "none given"
            log.warning("lock released by force", extra=fields(lock=name, reason=reason))
