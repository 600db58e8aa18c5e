"""Decides, without I/O, whether this node's disk is slow.

1. The *samples* cover the last 15 s, and weigh each sync by its duration. The idle time between two checks counts like
   their fastest syncs. A sync is measured on the log's thread and scaled down to 1 MiB, so neither a busy event loop
   nor a large batch counts.
2. A node publishes its *tail*, the duration that its syncs reach during 5 % of that time. The *limit* is five times the
   tail of a majority, and at least 100 ms. That is a majority of the live nodes or of the voters of a local replica,
   whichever is faster, and omits nodes that publish nothing.
3. A disk is *suspected*, and receives no leadership, while its tail and its latest sync exceed the limit.
4. A suspected disk is *slow* if syncs above the limit began at least 3 s ago, and have taken 10 % of the 15 s without
   the longest one. One long sync therefore moves nothing, and disks that slow down together have published that before
   any of them could judge itself slow.
5. It has recovered when its tail is below half of the limit. That takes about 15 s, because the next stall may yet
   come.
6. The result does not depend on traffic. An idle node probes its disk if it has no sample or a doubtful one, and every
   5 s while its own tail or another is long. A probe rewrites one mark of the log, so it takes no space. A healthy idle
   cluster makes none.
7. A sync of more than 0.5 s is a warning for 30 s, whatever its size and the other disks.

The stores' writes are not measured, because no request waits for them until a replica reaches its limit of unflushed
changes. A volume that limits only its throughput, to more than 10 MiB/s, does not count as slow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from math import inf
from statistics import fmean
from typing import NamedTuple

from ostraka_server.paxos.quorum import majority

CHECK_INTERVAL_S = 0.5
"""The time between two checks. The syncs of one check stand for at least this much time."""

FLOOR_S = 0.1
"""The lowest limit on the duration of a sync, however fast the other disks are."""

RATIO = 5.0
"""The limit on the duration of a sync, as a multiple of the tail of a majority."""

WINDOW_S = 15.0
"""The time that the samples cover."""

SLOW_SHARE = 0.1
"""A disk is slow if it has spent this share of the window in syncs that exceed the limit, apart from the longest."""

TAIL_SHARE = SLOW_SHARE / 2
"""The share of the time that `DiskSpeed.tail_s` describes. It is lower, so that the published time rises first."""

RECOVERY_SHARE = 0.5
"""A slow disk has recovered once its tail is below this share of the limit."""

CONFIRMATION_S = 3.0
"""How long a disk must exceed the limit. If the others have slowed down too, their notices show that by then."""

PROBE_INTERVAL_S = 5.0
"""The age at which an idle node renews its latest sample, while any disk is slow."""

ORDINARY_SYNC_BYTES = 1 << 20
"""The time of a larger sync is scaled down to this size, so that a heavy load does not look like a slow disk."""

LONG_SYNC_S = 0.5
"""A sync that takes longer than this is reported, whatever its size and the other disks."""

LONG_SYNC_REPORTED_S = 30.0
"""How long that report lasts."""


class _Sample(NamedTuple):
    """A stretch of time during which a sync took `sync_s`. It ended with the check at `at`."""

    sync_s: float
    length_s: float
    at: float


class DiskSpeed:
    """Compares the recent syncs of this node's log with those of the other nodes."""

    def __init__(self) -> None:
        self.is_slow = False
        self.is_suspected = False
        """Whether the disk is slow, or its latest sync suggests that it will be."""
        self.needs_probe = False
        """Whether the log should be synced only to measure it."""
        self.tail_s = 0.0
        """The duration that syncs have reached during `TAIL_SHARE` of the sampled time: the p95, weighted by time."""
        self.majority_s = 0.0
        """The tail of the fastest majority of nodes or voters. It keeps its value while no majority publishes one."""
        self.long_sync_s = 0.0
        """The duration of the latest long sync while it is reported, and otherwise 0."""
        self._long_sync_at = -inf
        self._samples = deque[_Sample]()
        """The samples of the window, which ends with the latest one. Those of one check are ordered by `sync_s`."""

    @property
    def published_us(self) -> int:
        """The tail for this node's notices, or 0 if there is no sample."""
        return max(1, round(1e6 * self.tail_s)) if self._samples else 0

    @property
    def is_above_floor(self) -> bool:
        """Whether the disk could count as slow next to faster ones."""
        return self.tail_s > RECOVERY_SHARE * FLOOR_S

    def is_slower_than(self, published_us: int) -> bool:
        """Return whether this disk is several times slower than that of a node which has published this time."""
        return self.tail_s > RECOVERY_SHARE * _limit_s(published_us / 1e6)

    def note_duration(self, sync_s: float, now: float) -> None:
        """Report a sync if it is long. It need not have ended."""
        if sync_s > LONG_SYNC_S:
            self.long_sync_s = sync_s
            self._long_sync_at = now
        elif now >= self._long_sync_at + LONG_SYNC_REPORTED_S:
            self.long_sync_s = 0.0

    def check(self, syncs: Sequence[tuple[float, int]], peers_s: Iterable[Sequence[float | None]], now: float) -> None:
        """Judge the disk by the seconds and the bytes of each sync since the previous check.

        Each item of `peers_s` describes a set of nodes that includes this one, such as the voters of a shard. It has
        the published tail of each other member, or None for a member that publishes none.
        """
        self.note_duration(max((seconds for seconds, _ in syncs), default=0.0), now)
        if syncs:
            self._add([seconds / max(1, size / ORDINARY_SYNC_BYTES) for seconds, size in syncs], now)
            self._update_tail()

        peer_sets = list(peers_s)
        published_s = [seconds for others_s in peer_sets for seconds in others_s if seconds is not None]
        majorities_s = [seconds for seconds in map(_tail_of_majority, peer_sets) if seconds is not None]
        self.majority_s = min(majorities_s, default=self.majority_s)

        self._judge(now, is_comparable=bool(majorities_s))
        if self._samples:
            self.needs_probe = not syncs and self._needs_new_sample(max(published_s, default=0.0), now)
        else:
            self.needs_probe = any(peer_sets)  # A node without peers has nothing to compare a sample with.

    def _add(self, syncs_s: Sequence[float], now: float) -> None:
        """Turn the syncs of one check into samples, and move the window."""
        short_s = [seconds for seconds in syncs_s if seconds <= RECOVERY_SHARE * FLOOR_S]
        long_s = sorted(seconds for seconds in syncs_s if seconds > RECOVERY_SHARE * FLOOR_S)

        # The idle time counts like the fastest syncs, so that the result does not depend on the traffic.
        fastest_s = fmean(short_s) if short_s else long_s.pop(0)
        self._samples.append(_Sample(fastest_s, max(fastest_s, CHECK_INTERVAL_S - sum(long_s)), now))
        self._samples.extend(_Sample(seconds, seconds, now) for seconds in long_s)
        while self._samples[0].at < now - WINDOW_S:
            self._samples.popleft()

    def _update_tail(self) -> None:
        """Set `tail_s` to the fastest of the slowest samples that together cover `TAIL_SHARE` of the time."""
        remaining_s = TAIL_SHARE * sum(sample.length_s for sample in self._samples)
        for sample in sorted(self._samples, reverse=True):
            self.tail_s = sample.sync_s
            remaining_s -= sample.length_s
            if remaining_s <= 0:
                break

    def _judge(self, now: float, *, is_comparable: bool) -> None:
        """Update `is_suspected` and `is_slow`. `is_comparable` says whether a majority has published its tails."""
        limit_s = _limit_s(self.majority_s)
        if self.is_slow and self.tail_s > RECOVERY_SHARE * limit_s:
            return  # This needs no majority, because the loss of another node does not make this disk any faster.

        # The latest sync must be long too. After all disks were slow, the other nodes' tails may merely drop sooner.
        self.is_suspected = is_comparable and self.tail_s > limit_s and self._samples[-1].sync_s > limit_s
        self.is_slow = (
            self.is_suspected
            and self._often_exceeds(limit_s)
            and any(sample.sync_s > limit_s and now >= sample.at + CONFIRMATION_S for sample in self._samples)
        )

    def _often_exceeds(self, limit_s: float) -> bool:
        """Return whether longer syncs have taken `SLOW_SHARE` of the window. One sync alone never does."""
        lengths_s = sorted(sample.length_s for sample in self._samples if sample.sync_s > limit_s)
        return sum(lengths_s[:-1]) >= SLOW_SHARE * WINDOW_S

    def _needs_new_sample(self, slowest_peer_s: float, now: float) -> bool:
        """Return whether an idle disk needs another sample."""
        latest = self._samples[-1]
        is_slowing_down = latest.sync_s > FLOOR_S and not self._often_exceeds(FLOOR_S)
        if not self.is_slow and (self.is_suspected or is_slowing_down):
            return True  # Only further samples can confirm or dismiss the suspicion.

        # A slow disk needs samples to recover, and a slow peer needs a current tail with which to compare its own.
        is_of_interest = self.is_slow or self.tail_s > FLOOR_S or slowest_peer_s > _limit_s(self.tail_s)
        return is_of_interest and now >= latest.at + PROBE_INTERVAL_S


def _tail_of_majority(others_s: Sequence[float | None]) -> float | None:
    """Return the longest tail in the fastest majority without this node, or None if too few have published theirs."""
    known_s = sorted(seconds for seconds in others_s if seconds is not None)
    quorum = majority(len(others_s) + 1)
    return known_s[quorum - 1] if len(known_s) >= quorum else None


def _limit_s(reference_s: float) -> float:
    return max(FLOOR_S, RATIO * reference_s)
