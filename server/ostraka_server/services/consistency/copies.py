"""Confirms a local replica that came from a snapshot, by comparing its rows with those of the voters.

Until then, the replica is an *unconfirmed copy*, which may merely repeat an error of its source. Afterwards it is a
*witness*, whose rows count toward a majority.
"""

from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config.sections import Check
from ostraka_server.services.consistency.comparison import Comparer
from ostraka_server.services.hosting.hosted_group import HostedGroup

VOTER_RETRY = Backoff(0.1, 60.0)
"""The pauses before a voter compares a range again that it could not confirm."""

LEARNER_RETRY = Backoff(0.1, 2.0)
"""A learner's pauses stay short, because a move may wait for it."""


def needs_confirmation(hosted: HostedGroup) -> bool:
    """Return whether a replica is an unconfirmed copy whose rows can be compared now."""
    return hosted.has_own_store and hosted.evidence.is_unconfirmed


class Confirmer:
    """Compares all rows of this node's unconfirmed copies with the voters."""

    def __init__(self, settings: Check, comparer: Comparer, clock: Clock) -> None:
        self._settings = settings
        self._comparer = comparer
        self._clock = clock

    async def confirm(self, hosted: HostedGroup) -> None:
        """Confirm the replica once it has agreed with the majority in every range. Stop if its store is replaced."""
        group = hosted.group
        check = hosted.check
        store = hosted.store
        walk = self._comparer.walk(
            hosted, lambda: hosted.store is store and needs_confirmation(hosted), by_checksums=True
        )
        failures = 0
        async for result in walk:
            # While state digests differ without a majority, the source of this copy may be the wrong replica.
            is_disputed = any(not mismatch.is_outvoted for mismatch in check.mismatches.values())
            if isinstance(result, Reply) or check.node not in result.verdicts.agreeing or is_disputed:
                failures += 1
                lacks_own_hash = not isinstance(result, Reply) and check.node in result.failures
                if lacks_own_hash:
                    walk.extend_timeout()
                backoff = VOTER_RETRY if group.replica.is_voter else LEARNER_RETRY
                await self._clock.sleep(backoff.pause_s(failures))
                continue

            walk.advance(result)
            failures = 0

            # A move may wait for a learner, so only a voter limits its rate.
            if not group.replica.is_voter:
                walk.adapt(result)
            elif result.more:
                await self._clock.sleep(result.cost / self._settings.keys_per_s)
        if walk.is_complete:
            await hosted.evidence.confirm(store)
