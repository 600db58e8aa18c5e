"""Confirms a local replica that came from a snapshot, so that it counts as a witness in comparisons."""

from __future__ import annotations

from collections.abc import Collection

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.config.sections import Check
from ostraka_server.consistency.comparison import Comparer
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.levels import Level

FIRST_RETRY_S = 0.1
LEARNER_RETRY_MAX_S, VOTER_RETRY_MAX_S = 2.0, 60.0
"""A range that could not be confirmed is compared again with exponential backoff. A move may wait for a learner."""


def needs_confirmation(hosted: HostedGroup) -> bool:
    """Return whether a replica is an unconfirmed copy whose rows can be compared now."""
    return hosted.has_own_store and hosted.is_unconfirmed and hosted.group.machine.level >= Level.ROW_HASHES


class Confirmer:
    """Compares all rows of this node's unconfirmed copies with the voters."""

    def __init__(self, settings: Check, comparer: Comparer, clock: Clock) -> None:
        self._settings = settings
        self._comparer = comparer
        self._clock = clock

    async def confirm(self, hosted: HostedGroup) -> None:
        """Confirm the replica once it has agreed with the majority in every range. Stop if its store is replaced."""
        group, check, store = hosted.group, hosted.check, hosted.store
        start, pause_s = b"", FIRST_RETRY_S
        skipped: Collection[str] = ()
        check.rows.compared_keys = 0
        while hosted.store is store and needs_confirmation(hosted):
            if (end := group.machine.key_range.end) and start >= end:  # A split has taken the remaining keys.
                return await hosted.confirm(store)
            result = await self._comparer.compare(hosted, start, b"", skipped)
            is_disputed = any(not each.is_outvoted for each in check.mismatches.values())
            if isinstance(result, Reply) or check.node not in result.verdicts.agreeing or is_disputed:
                await self._clock.sleep(pause_s)
                pause_s = min(2 * pause_s, VOTER_RETRY_MAX_S if group.replica.is_voter else LEARNER_RETRY_MAX_S)
                skipped = ()
                continue
            if not result.more:
                return await hosted.confirm(store)
            # The majority did not need the replicas that have failed, and each of them would delay every range.
            start, skipped, pause_s = result.end, result.failures, FIRST_RETRY_S
            check.rows.compared_keys += result.keys
            if group.replica.is_voter:
                await self._clock.sleep(result.cost / self._settings.keys_per_s)
        return None
