"""Bugs in leases and locks."""

from unittest.mock import patch

from ostraka_server.machine.lease.lessor import Lessor
from ostraka_server.machine.lease.locks import Lock, Locks
from ostraka_server.shard.waits.lease_clock import LeaseClock

WAKES_AT_MS = 5000
"""Of the group's time. Unit tests hardly get so far."""


def leases_end_early():
    """A leader begins with its own idea of the time, ahead of the group's: it ends leases that others have renewed."""
    original = LeaseClock.start

    def begin(self, ballot, time_ms, now):
        original(self, ballot, time_ms + 10_000 * (time_ms > 3000), now)

    return [patch.object(LeaseClock, "start", begin)]


def tokens_start_anew():
    """A lock that was free counts from the beginning again."""
    original = Locks._hold

    def hold(self, lock: Lock, claim, revision):
        original(self, lock, claim, revision)
        if self._leases.time_ms > WAKES_AT_MS:
            claim.token = claim.token % 1000

    return [patch.object(Locks, "_hold", hold)]


def fences_unchecked():
    """A write takes effect whoever holds its lock."""
    original = Lessor.check_fences

    def check_fences(self, request):
        return None if self.leases.time_ms > WAKES_AT_MS else original(self, request)

    return [patch.object(Lessor, "check_fences", check_fences)]
