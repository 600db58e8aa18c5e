"""Compares this node's wall clock with those of the other nodes, using the time in their periodic reports.

A report is older when it arrives than when it was sent, so it shows the least by which the sender's clock is ahead.
Each node sends these lower bounds back, which gives the other side an upper bound. Only a difference that the bounds
prove counts as an offset, so a slow network or a paused process is never mistaken for a wrong clock.
"""

from math import inf
from statistics import median_low
from typing import NamedTuple

from ostraka._util.clock import Clock, WallClock
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.wire.replica_pb2 import Report

OFFSET_MS_MAX = 1000
"""Two clocks agree if they differ by at most this much."""

DISTRUST_MS = 10_000
"""The distance from the median at which `unix_ms` disregards this node's clock without a proof that it is wrong.

It exceeds the delay of a report.
"""

EXPIRY_S = 30.0
"""A node's last report is disregarded once it is this old."""


_UNIX_MS_MAX = 1 << 62
"""A later time is ignored, because a difference from it might not fit into a report."""


class _Sample(NamedTuple):
    at: float
    unix_ms: int
    """The other node's time according to the report, which arrived at `at` on this node's monotonic clock."""
    lead_ms: int
    """The least by which the other node's clock was ahead."""
    offset_ms: int
    """The proven offset of the other node's clock: positive if it is ahead, negative if it is behind, or else 0."""


class _Middle(NamedTuple):
    """The two middle clocks of the other nodes, as their times at the origin of this node's monotonic clock.

    The median of all clocks is this node's time if that lies between the two, and otherwise the nearer of them.
    """

    lower_ms: float
    upper_ms: float
    expires_at: float
    tolerance_ms: int = DISTRUST_MS
    """The distance from the median up to which this node's own time is used."""


_UNKNOWN_MIDDLE = _Middle(-inf, inf, expires_at=-inf)
"""It has always expired, so the next call of `unix_ms` computes the middle again."""

_UNBOUNDED_MIDDLE = _Middle(-inf, inf, expires_at=inf)
"""It makes this node's own time the median, until the next report arrives."""


class ClockOffsets:
    """The offsets of the other nodes' wall clocks. It is also a `WallClock` that tolerates one wrong clock."""

    def __init__(self, node: str, clock: Clock, wall: WallClock) -> None:
        self._node = node
        self._clock = clock
        self._wall = wall
        self._samples: dict[str, _Sample] = {}
        self._middle = _UNKNOWN_MIDDLE

    def add_to(self, report: Report) -> None:
        """Add this node's time and its measurements to a report that is about to be sent."""
        self._samples = self._current()
        report.sent_unix_ms = max(0, self._wall.unix_ms())
        for node, sample in self._samples.items():
            report.clock_leads.add(node=node, lead_ms=sample.lead_ms)

    def receive(self, peer: NodeRecord, report: Report) -> None:
        """Measure the sender's clock. A report without a valid time is ignored."""
        if not 0 < report.sent_unix_ms < _UNIX_MS_MAX:
            return

        lead_ms = report.sent_unix_ms - self._wall.unix_ms()
        own_lead_ms = next((lead.lead_ms for lead in report.clock_leads if lead.node == self._node), 0)

        # Only a positive lead proves that a clock is ahead, because a delay explains any negative one.
        offset_ms = lead_ms if lead_ms > 0 else min(0, -own_lead_ms)
        self._samples[peer.name] = _Sample(self._clock.now(), report.sent_unix_ms, lead_ms, offset_ms)
        self._middle = _UNKNOWN_MIDDLE

    def offsets_ms(self) -> dict[str, int]:
        """Return how far the clock of each other node is ahead of this node's. A negative value means behind."""
        return {node: sample.offset_ms for node, sample in self._current().items()}

    def disagreements(self) -> dict[str, int]:
        """Return the offsets that are too large, unless a majority of the known clocks agrees with this node's."""
        offsets = self.offsets_ms()
        large = {node: offset_ms for node, offset_ms in offsets.items() if abs(offset_ms) > OFFSET_MS_MAX}
        return large if 2 * len(large) > len(offsets) else {}

    def unix_ms(self) -> int:
        """Return this node's time, or the median of at least three clocks if this node's is far from that."""
        own = self._wall.unix_ms()
        now = self._clock.now()
        if now > self._middle.expires_at:
            self._middle = self._find_middle()

        elapsed_ms = 1000 * now
        median = round(min(max(own, self._middle.lower_ms + elapsed_ms), self._middle.upper_ms + elapsed_ms))
        return median if abs(median - own) > self._middle.tolerance_ms else own

    def _find_middle(self) -> _Middle:
        samples = self._current().values()
        if len(samples) < 2:  # One other clock cannot outvote this node's.
            return _UNBOUNDED_MIDDLE

        origins_ms = sorted(sample.unix_ms - 1000 * sample.at for sample in samples)
        upper = len(origins_ms) // 2
        oldest_at = min(sample.at for sample in samples)
        tolerance_ms = OFFSET_MS_MAX if self.disagreements() else DISTRUST_MS
        return _Middle(origins_ms[upper - 1], origins_ms[upper], oldest_at + EXPIRY_S, tolerance_ms)

    def agreed_unix_ms(self, nodes: int) -> int:
        """Return the median of the clocks of a cluster with this many nodes, or 0 if one wrong clock could decide it.

        Unlike `unix_ms`, it is nearly the same on all nodes. A report is left out while the bounds are far apart.
        """
        times = [self._wall.unix_ms()]
        now = self._clock.now()
        for sample in self._current().values():
            # The part of the lead that proves no offset may be the report's delay, so it is taken out.
            unproven_ms = sample.offset_ms - sample.lead_ms
            if abs(unproven_ms) <= OFFSET_MS_MAX:
                age_ms = round(1000 * (now - sample.at))
                times.append(sample.unix_ms + unproven_ms + age_ms)

        has_enough_clocks = len(times) >= min(nodes, 3)  # The median of three clocks tolerates a wrong one.
        is_agreeing_pair = len(times) == 2 and abs(times[0] - times[1]) <= OFFSET_MS_MAX
        return max(0, median_low(times)) if has_enough_clocks or is_agreeing_pair else 0

    def _current(self) -> dict[str, _Sample]:
        oldest = self._clock.now() - EXPIRY_S
        return {node: sample for node, sample in self._samples.items() if sample.at >= oldest}
