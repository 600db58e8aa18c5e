"""Translates a wall time into a shard's logical time, although wall clocks may have been wrong.

It uses the reader's clocks, so no entry may use it.

Rule 1. Between two leaps, the logical clock measures real time. A period of stamps whose wall times disagree with that,
counted back from the reader's present, is *wrong*, and its wall times are corrected.
Rule 2. Across a leap, an unknown time has passed, so a period is wrong only if it ends after the next one begins.
Rule 3. A time is *doubtful* between two wrong stamps, and where a wrong stamp has recorded it, because the reader's
clock may be the wrong one.
Rule 4. Before the last leap, one wrong neighbor suffices, and the recorded times must not contradict each other.
Rule 5. A time is also doubtful if a clock has jumped between the stage and the resolve of a part, so that the part may
have committed on either side of that time.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from ostraka._protocol.wall_times import SKEW_MS_MAX, is_unambiguous
from ostraka_server.rules.machine.mvcc.stamps import Period, Stamp, Stamps, tolerance_ms

BEFORE_STAMPS: Final = 0
"""The logical time of a wall time that precedes all stamps."""

_PROBES_MAX: Final = 32
"""The number of times on each side of a doubtful one that are tried for the error message."""


class Reading(NamedTuple):
    """A node's clocks at one instant."""

    time: int
    """The running clock."""
    wall_ms: int
    runs_since: int
    """The logical time since which the running clock has not leapt."""


class _Judged(NamedTuple):
    period: Period
    error_ms: int
    """How far the wall times of the period are ahead, or 0 if it is not wrong."""
    pause_ms: int
    """The time between its last stamp and the next one, or 0 if that is unknown."""


class Dating:
    """The stamps of a shard, as a reader judges them at one instant."""

    def __init__(self, stamps: Stamps, now: Reading) -> None:
        self.now = now
        self._stamps = stamps
        self._periods: list[_Judged] = []

        next_time, next_ms, has_leapt = now.time, now.wall_ms, now.runs_since > stamps.last_time
        for period in reversed(stamps.periods()):
            pause_ms = 0 if has_leapt else (next_time - period.last.time) // 1000
            error_ms = period.last.wall_ms - (next_ms - pause_ms)
            if (error_ms if has_leapt else abs(error_ms)) <= tolerance_ms(pause_ms):
                error_ms = 0
            self._periods.append(_Judged(period, error_ms, pause_ms))
            next_time, next_ms, has_leapt = period.first.time, period.first.wall_ms - error_ms, period.follows_leap
        self._periods.reverse()

    def logical_time(self, wall_ms: int) -> int | None:
        """Return the earliest logical time with all that was committed by a wall time, or None if that is doubtful.

        A part that is still staged may make the result grow. See also `BEFORE_STAMPS`.
        """
        starts_ms = (each.period.first.wall_ms - each.error_ms for each in self._periods)
        started = [index for index, start_ms in enumerate(starts_ms) if start_ms <= wall_ms]
        if not started:
            return BEFORE_STAMPS
        stamp = self._last_stamp(started[-1], wall_ms)
        if stamp is None:
            return None

        time = stamp.time
        lead_ms = self._lead_ms(stamp)
        for part, resolve in self._stamps.unresolved_at(stamp.time):
            later_lead_ms = self._lead_ms(resolve)
            has_committed = part.time // 1000 - later_lead_ms <= wall_ms
            has_jumped = abs(later_lead_ms - lead_ms) > SKEW_MS_MAX
            if has_jumped and has_committed != (part.time // 1000 - lead_ms <= wall_ms):
                return None
            if has_committed:
                time = max(time, part.time)
        return time

    def is_clearly_after(self, time: int, wall_ms: int) -> bool:
        """Return whether the state at a logical time has a stamp that is later than a wall time, beyond any skew."""
        stamp, _ = self._stamps.around(time)
        return stamp is not None and stamp.time // 1000 - self._lead_ms(stamp) > wall_ms + SKEW_MS_MAX

    def readable_around(self, wall_ms: int) -> tuple[int | None, int | None]:
        """Return a time before a doubtful one and a time after it, which are the nearest ones that are not doubtful."""
        edges = sorted(set(self._edges()))
        index = bisect_right(edges, wall_ms)
        earlier = (edge - 1 for edge in reversed(edges[:index]))
        later = (time for edge in edges[index:] for time in (edge, *self._next_wall_ms(edge)))
        return self._first_readable(earlier), self._first_readable(later)

    def _last_stamp(self, index: int, wall_ms: int) -> Stamp | None:
        """Return the last stamp by a wall time, given the index of its period, or None if the time is doubtful."""
        period, error_ms, _ = own = self._periods[index]
        if wall_ms < period.last.wall_ms - error_ms:
            stamp, _ = (None, None) if error_ms else self._stamps.around_wall_time(period, wall_ms)
            wrong_neighbors = 0
        else:
            stamp = period.last
            wrong_neighbors = sum(each.error_ms != 0 for each in self._periods[index : index + 2])
        if stamp is None:
            return None

        for each in self._periods:
            has_recorded_it = each.period.first.wall_ms <= wall_ms <= each.period.last.wall_ms + each.pause_ms
            is_same_stamp = each is own and wall_ms >= period.last.wall_ms
            if each.error_ms and has_recorded_it and not is_same_stamp:
                return None

        now = self.now
        if now.runs_since <= stamp.time and wall_ms <= now.wall_ms + SKEW_MS_MAX:
            return stamp if wrong_neighbors < 2 else None
        recorded = ((each.wall_ms, each.time) for each in self._deciding_stamps(wall_ms))
        return stamp if not wrong_neighbors and is_unambiguous(recorded, wall_ms, now.wall_ms) else None

    def _deciding_stamps(self, wall_ms: int) -> Iterator[Stamp]:
        """Yield the ends of each period, and the stamps next to a wall time. The others show nothing more about it."""
        for period, _, _ in self._periods:
            is_inside = period.first.wall_ms <= wall_ms < period.last.wall_ms
            neighbors = self._stamps.around_wall_time(period, wall_ms) if is_inside else ()
            yield from dict.fromkeys(filter(None, (period.first, *neighbors, period.last)))

    def _lead_ms(self, stamp: Stamp) -> int:
        """Return how far the logical time of a stamp is ahead of its corrected wall time."""
        index = bisect_right(self._periods, stamp.time, key=lambda each: each.period.first.time) - 1
        return stamp.time // 1000 - (stamp.wall_ms - self._periods[index].error_ms)

    def _edges(self) -> Iterator[int]:
        """Yield the wall times at which a doubt may begin or end."""
        for (first, last, _), error_ms, pause_ms in self._periods:
            yield from (first.wall_ms, last.wall_ms, first.wall_ms - error_ms, last.wall_ms - error_ms)
            yield last.wall_ms + pause_ms + 1

    def _next_wall_ms(self, wall_ms: int) -> list[int]:
        """Return the time of the next stamp as a list, which is empty if there is none."""
        return sorted(stamp.wall_ms for stamp in self._deciding_stamps(wall_ms) if stamp.wall_ms > wall_ms)[:1]

    def _first_readable(self, times: Iterable[int]) -> int | None:
        past = (time for time in times if 0 < time <= self.now.wall_ms)
        return next((time for time in islice(past, _PROBES_MAX) if self.logical_time(time)), None)
