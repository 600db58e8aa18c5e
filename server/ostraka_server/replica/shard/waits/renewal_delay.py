"""Decides how long a renewal may wait for other writes, so that the renewals of many clients share one log entry.

A holder counts the validity of its lease on its own clock, which the leader cannot see. A delay must never take time
that the holder needs.

Rule 1. Only a renewal that is marked as `background` waits. A caller may be waiting for any other, or may send many of
them one after another.
Rule 2. A renewal that changes the TTL, adds time or names shards never waits.
Rule 3. A renewal waits for at most `DELAY_MAX_S`, and at most `DELAY_SHARE` of each of these: the TTL of each lease,
the time that each lease has left, and the time that the call has left.
Rule 4. No renewal waits for one TTL after an election, a split or a pause of the lease clock. Its holder may have spent
most of the TTL on waiting, while the lease clock stood still. After that time, every living lease has been renewed.
Rule 5. No renewal waits while the leader has a backlog, or has proposed a split or a new feature level.
"""

from typing import Final

from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.replica.shard.proposals import Proposer, is_large_renewal
from ostraka_server.replica.shard.waits.lease_clock import LeaseClock
from ostraka_server.rules.paxos import Replica

DELAY_MAX_S: Final = 0.1

DELAY_SHARE: Final = 0.02
"""A punctual renewal has two thirds of its TTL left, so `DELAY_MAX_S` applies from a TTL of about 8 s on."""


class RenewalDelay:
    """Applies the rules of this module to the renewals of one replica."""

    def __init__(self, replica: Replica, applier: Applier, proposer: Proposer, lease_clock: LeaseClock) -> None:
        self._replica = replica
        self._applier = applier
        self._proposer = proposer
        self._lease_clock = lease_clock

    def seconds(self, call: Call, now: float) -> float:
        """Return how long a renewal that arrives now may stay queued, which may be 0."""
        request = call.parsed.renew
        only_resets_time = not (request.ttl_ms or request.add or request.shards)
        # A large renewal is worth an entry of its own, and looking up its leases would take long.
        if not (request.background and only_resets_time) or is_large_renewal(call) or not self._is_undisturbed():
            return 0.0

        leases = self._applier.machine.lessor.leases
        time_ms = self._lease_clock.ms(now)
        steady_s = self._lease_clock.steady_s(now)
        left_s = call.deadline - now
        for lease in map(leases.find, request.leases):
            # The holder of a lease that has ended should learn that immediately.
            if lease is None or steady_s < lease.ttl_ms / 1000:
                return 0.0
            left_s = min(left_s, lease.ttl_ms / 1000, (lease.deadline_ms - time_ms) / 1000)
        return max(0.0, min(DELAY_MAX_S, DELAY_SHARE * left_s))

    def _is_undisturbed(self) -> bool:
        applier = self._applier
        runs_lease_clock = self._replica.leads and self._lease_clock.ballot == self._replica.ballot
        if not (runs_lease_clock and applier.has_state) or applier.lags:
            return False
        return self._proposer.own_change_slot <= applier.machine.applied_slot
