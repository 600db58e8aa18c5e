"""The periodic comparison of all rows, which the leader of each group runs at a limited rate."""

import logging
from collections.abc import Iterable
from math import inf

from ostraka._util.clock import Clock, WallClock
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config.sections import Check
from ostraka_server.base.logging_setup import fields
from ostraka_server.services.consistency.comparison import Comparer
from ostraka_server.services.hosting.hosted_group import HostedGroup

START_DELAY_S = 300.0
"""A node starts no periodic comparison for this long after its start, unless the interval is shorter."""

RETRY_S = 60.0
"""The pause after a range could not be compared on all voters, unless the interval is shorter."""

log = logging.getLogger("ostraka.group")


class CheckSchedule:
    """Decides which group is due, and compares it. A node compares one group at a time.

    A child shard has never been compared, so it is due soon after its split. That finds what it has inherited.
    """

    def __init__(self, settings: Check, comparer: Comparer, clock: Clock, wall: WallClock) -> None:
        self._settings = settings
        self._comparer = comparer
        self._clock = clock
        self._wall = wall
        self._begins_at = clock.now() + min(START_DELAY_S, settings.interval_ms / 1000)
        self._retry_at: dict[int, float] = {}

    def most_overdue(self, groups: Iterable[HostedGroup]) -> HostedGroup | None:
        """Return the group that this node should compare next, or None."""
        if not self._settings.interval_ms or self._clock.now() < self._begins_at:
            return None
        return min(filter(self._is_due, groups), key=lambda hosted: hosted.check.rows.compared_at_ms, default=None)

    def _is_due(self, hosted: HostedGroup) -> bool:
        group = hosted.group
        # A time in the future comes from a wrong clock, and must not postpone the comparison without a bound.
        is_old = abs(self._wall.unix_ms() - hosted.check.rows.compared_at_ms) >= self._settings.interval_ms
        return is_old and group.replica.serving and self._clock.now() >= self._retry_at.get(group.id, -inf)

    async def compare(self, hosted: HostedGroup) -> None:
        """Continue a group's comparison until it is complete, a voter fails, or this replica no longer leads."""
        group = hosted.group
        rows = hosted.check.rows
        while group.replica.serving:
            end = group.machine.key_range.end
            if end and rows.next_key >= end:  # A split has taken the remaining keys.
                self._finish(hosted)
                return

            # The position does not pass a range that a voter has not hashed.
            result = await self._comparer.compare(hosted, rows.next_key)
            if isinstance(result, Reply) or not result.is_complete:
                pause_s = min(RETRY_S, self._settings.interval_ms / 1000)
                self._retry_at[group.id] = self._clock.now() + pause_s
                return

            if result.more:
                rows.next_key = result.end
            else:
                self._finish(hosted)

            # The pause also follows the last range, so that the rate limit holds across groups.
            await self._clock.sleep(result.cost / self._settings.keys_per_s)
            if not result.more:
                return

    def _finish(self, hosted: HostedGroup) -> None:
        rows = hosted.check.rows
        rows.compared_at_ms = self._wall.unix_ms()
        rows.next_key = b""
        log.info("compared the rows of all replicas", extra=fields(group=rows.group, mismatches=len(rows.mismatches)))
