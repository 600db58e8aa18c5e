"""Computes the revision and the fencing token at which a restored cluster starts. This module does no I/O.

The source may have continued after the backup. Both numbers are therefore upper bounds on what it can have reached by
now, and both grow with the clock faster than a cluster uses them. They also exceed a number that depends on the clock
alone, so that a restore starts above an earlier one even if it uses a newer backup.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from ostraka.backup.model import Cut

REVISIONS_PER_MS: Final = 200
"""More revisions than a shard can create in a millisecond."""
RECOVERY_MARGIN: Final = 1 << 36
"""Covers 16 forced recoveries of the source after the backup, each of which skips 2^32 revisions."""
CLOCK_TOLERANCE_MS: Final = 60_000
"""A cut that is further in the future than this has a wrong time."""

_MICROSECONDS_PER_MS: Final = 1000
_GENERATION_SHIFT: Final = 44
TOKEN_EPOCH_MS: Final = 1_767_225_600_000
"""The start of 2026, from which a new cluster counts its tokens, and a restored one also its revisions."""


class Start(NamedTuple):
    """Where a restored cluster continues."""

    revision: int
    """The first revision of every shard. No revision of the source, and no watch that follows one, is readable."""
    token_floor: int
    """A number that is at least every token of the source, and below every token of the restored cluster."""


def start_after(cuts: Iterable[Cut], now_ms: int, min_revision: int = 0) -> Start:
    """Return the start of a cluster that is restored at `now_ms`. `cuts` are all cuts of the file, not only one."""
    newest_first = list(cuts)[::-1]
    latest_age_ms = _age_ms(newest_first[0], now_ms) if newest_first else 0
    token_floor = _token_floor(newest_first, now_ms, latest_age_ms, min_revision)

    highest_revision = max((cut.highest_revision for cut in newest_first), default=0)
    reached_revision = max(
        highest_revision + REVISIONS_PER_MS * latest_age_ms, REVISIONS_PER_MS * (now_ms - TOKEN_EPOCH_MS)
    )
    # A watch can start one revision before the first. Adding 2 puts that revision beyond the source's revisions too.
    return Start(max(reached_revision + RECOVERY_MARGIN + 2, min_revision), token_floor)


def _token_floor(newest_first: Iterable[Cut], now_ms: int, latest_age_ms: int, min_revision: int) -> int:
    """Return an upper bound on the source's tokens, which are `(generation << 44) + token_base + revision`.

    The bound assumes that the source has used one revision per microsecond since each cut, and has reached
    `min_revision`. No cluster is that fast, so a later restore also exceeds the tokens of an earlier one.
    """
    base_of_new_cluster = _MICROSECONDS_PER_MS * (now_ms - TOKEN_EPOCH_MS)
    floor = 0
    age_ms = latest_age_ms
    for cut in newest_first:
        age_ms = max(age_ms, now_ms - cut.time_ms)  # No cut is younger than a later one, whatever its time says.
        reached_revision = max(cut.highest_revision + _MICROSECONDS_PER_MS * age_ms, min_revision) + RECOVERY_MARGIN
        for shard in cut.shards:
            # A floor that was raised in the source is part of its `token_base`. Its generation must be included too,
            # because clients compare whole tokens.
            without_generation = max(shard.token_base + reached_revision, base_of_new_cluster)
            floor = max(floor, (shard.generation << _GENERATION_SHIFT) + without_generation)
    return floor


def _age_ms(cut: Cut, now_ms: int) -> int:
    """Return the time since a cut. A cut in the future has a wrong time, and can be as old as any cluster."""
    is_in_future = cut.time_ms > now_ms + CLOCK_TOLERANCE_MS
    taken_ms = TOKEN_EPOCH_MS if is_in_future else cut.time_ms
    return max(0, now_ms - taken_ms)
