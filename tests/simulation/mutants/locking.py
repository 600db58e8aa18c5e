"""Bugs in leases and locks."""

from math import inf
from unittest.mock import patch

from ostraka_server.machine.lease.lessor import Lessor
from ostraka_server.machine.lease.locks import Lock, Locks
from ostraka_server.shard.waits.lease_clock import LeaseClock
from ostraka_server.shard.waits.waits import Waits

WAKES_AT_MS = 5000
"""The group time at which a bug becomes active. Unit tests rarely reach it."""


def leases_end_early():
    """A new leader starts its lease clock ahead of the group's time, and so expires leases that were renewed."""
    original = LeaseClock.start

    def begin(self, ballot, time_ms, now):
        original(self, ballot, time_ms + 10_000 * (time_ms > 3000), now)

    return [patch.object(LeaseClock, "start", begin)]


def lease_clock_not_started():
    """A new leader starts its lease clock only if something else makes it take a step."""
    original = Waits.deadline.fget

    def deadline(self):
        return original(self) if self._lease_clock.is_running else inf

    return [patch.object(Waits, "deadline", property(deadline))]


def tokens_restart():
    """The fencing tokens of a lock restart from a low number."""
    original = Locks._hold

    def hold(self, lock: Lock, claim, revision):
        original(self, lock, claim, revision)
        if self._leases.time_ms > WAKES_AT_MS:
            claim.token = claim.token % 1000

    return [patch.object(Locks, "_hold", hold)]


def fences_unchecked():
    """A fenced write takes effect regardless of which client holds the lock."""
    original = Lessor.check_fences

    def check_fences(self, request):
        return None if self.leases.time_ms > WAKES_AT_MS else original(self, request)

    return [patch.object(Lessor, "check_fences", check_fences)]
