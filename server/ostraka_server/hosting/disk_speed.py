"""Decides, without I/O, whether this node's disk is slow. "Slow disks" in DESIGN.md has the rules."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf
from statistics import fmean, median_low

FLOOR_S = 0.1
RATIO = 5.0
"""A slow disk needs more than `FLOOR_S` for a sync, and more than `RATIO` times as long as a majority of the nodes."""

RECOVERY_SHARE = 0.5
"""A slow disk has recovered once its syncs take less than this share of the limit."""

SAMPLES = 5

LONG_SYNC_S = 1.0
"""A longer sample counts twice. Such syncs delay the renewals of locks, which could expire before a third one ends."""

CONFIRMATION_S = 3.0
"""How long a disk must exceed the limit. If the others have slowed down too, their notices show that by then."""

PROBE_INTERVAL_S = 5.0
"""The age at which an idle node renews its latest sample, while any disk is slow."""


class DiskSpeed:
    """Compares the recent syncs of this node's log with those of the other nodes."""

    def __init__(self) -> None:
        self.is_slow = False
        self.is_suspected = False
        """Whether the disk is slow, or will count as slow unless it recovers within moments."""
        self.needs_probe = False
        """Whether the log should be synced only to measure it."""
        self.majority_s = 0.0
        """The time within which a majority of the nodes synced, when that was last known."""
        self._samples = deque[float](maxlen=SAMPLES)
        self._sampled_at = -inf
        self._confirm_at = inf

    @property
    def typical_s(self) -> float:
        """The median of the samples, by which this node judges itself. One slow sync does not affect it."""
        return median_low(self._samples) if self._samples else 0.0

    @property
    def published_us(self) -> int:
        """The mean of the samples, or 0. It rises before the median, so disks that slow down together look alike."""
        return max(1, round(1e6 * fmean(self._samples))) if self._samples else 0

    def is_slower_than(self, published_us: int) -> bool:
        """Return whether this disk is several times slower than that of a node which has published this time."""
        return self.typical_s > RECOVERY_SHARE * _limit_s(published_us / 1e6)

    def check(self, syncs_s: Sequence[float], others_s: Sequence[float | None], now: float) -> None:
        """Judge the disk by the syncs since the previous check, and by what each other live node has published."""
        if syncs_s:
            sample_s = fmean(syncs_s)
            self._samples.extend([sample_s] * (2 if sample_s > LONG_SYNC_S else 1))
            self._sampled_at = now

        known_s = sorted(each for each in others_s if each is not None)
        majority = (len(others_s) + 1) // 2 + 1
        is_comparable = len(known_s) >= majority
        if is_comparable:
            self.majority_s = known_s[majority - 1]

        self._judge(is_comparable, now)
        self.needs_probe = bool(others_s) and not syncs_s and self._lacks_samples(max(known_s, default=0.0), now)

    def _judge(self, is_comparable: bool, now: float) -> None:
        limit_s = _limit_s(self.majority_s)
        if self.is_slow and self.typical_s > RECOVERY_SHARE * limit_s:
            return  # This needs no majority, because the loss of another node does not make this disk any faster.

        self.is_suspected = is_comparable and self.typical_s > limit_s
        is_latest_slow = is_comparable and bool(self._samples) and self._samples[-1] > limit_s
        if self.is_suspected or is_latest_slow:
            self._confirm_at = min(self._confirm_at, now + CONFIRMATION_S)
        else:
            self._confirm_at = inf

        is_confirmed = now >= self._confirm_at and len(self._samples) > SAMPLES // 2
        self.is_slow = self.is_suspected and is_latest_slow and is_confirmed

    def _lacks_samples(self, slowest_s: float, now: float) -> bool:
        if not self._samples:
            return True

        is_old = now >= self._sampled_at + PROBE_INTERVAL_S
        if self.is_slow:
            return is_old

        is_slowing_down = self._samples[-1] > FLOOR_S >= self.typical_s
        is_reference = slowest_s > _limit_s(self.typical_s)
        return self.is_suspected or is_slowing_down or (is_reference and is_old)


def _limit_s(reference_s: float) -> float:
    return max(FLOOR_S, RATIO * reference_s)
