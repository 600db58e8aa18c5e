"""Computes the revision and the fencing token at which a restored cluster starts. This module does no I/O.

The source may have continued after the backup. Both numbers are therefore upper bounds on what it can have reached by
now, and both grow with the clock faster than a cluster uses them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from ostraka.backup.model import Cut

REVISIONS_PER_MS: Final = 200
"""More revisions than a shard can create in a millisecond."""
REVISION_JUMP_MAX: Final = 1 << 38
TOKEN_MARGIN: Final = 1 << 36
"""Covers 16 forced recoveries of the source after the backup, each of which skips 2^32 revisions."""
CLOCK_TOLERANCE_MS: Final = 60_000
"""A cut that is further in the future than this has a wrong time."""

_GENERATION_SHIFT: Final = 44
TOKEN_EPOCH_MS: Final = 1_767_225_600_000
"""The start of 2026, from which a new cluster counts its tokens in microseconds."""


class Start(NamedTuple):
    """Where a restored cluster continues."""

    revision: int
    """The first revision of every shard. No revision of the source, and no watch that follows one, is readable."""
    token_floor: int
    """A number that is at least every token of the source, and below every token of the restored cluster."""


def start_after(cuts: Iterable[Cut], now_ms: int, min_revision: int = 0) -> Start:
    """Return the start of a cluster that is restored at `now_ms`. `cuts` are all cuts of the file, not only one."""
    highest = floor = 0
    age_ms = None  # The age of the oldest cut so far, going backward. No cut is younger than a later one.
    latest_age_ms = 0
    for cut in reversed(list(cuts)):
        if age_ms is None:
            is_wrong = cut.time_ms > now_ms + CLOCK_TOLERANCE_MS  # The cut can then be as old as any cluster.
            age_ms = latest_age_ms = max(0, now_ms - (TOKEN_EPOCH_MS if is_wrong else cut.time_ms))
        highest = max(highest, cut.highest_revision)
        age_ms = max(age_ms, now_ms - cut.time_ms)
        reached = max(cut.highest_revision + 1000 * age_ms, min_revision) + TOKEN_MARGIN
        for shard in cut.shards:
            count = max(shard.token_base + reached, 1000 * (now_ms - TOKEN_EPOCH_MS))
            floor = max(floor, (shard.generation << _GENERATION_SHIFT) + count)
    jump = min(REVISIONS_PER_MS * latest_age_ms, REVISION_JUMP_MAX)
    # A watch can start one revision before the first, so that one must be unknown to the source as well.
    return Start(max(highest + jump + 2, min_revision), floor)
