"""The coordinates of a diagram. Hosts are side by side, time runs downwards, and busy periods are stretched."""

from bisect import bisect_right
from collections.abc import Iterable
from math import log10

TOP = 0.0


class Axis:
    """The time axis. The distance between two consecutive events grows logarithmically with the time between them."""

    def __init__(self, moments: Iterable[float]) -> None:
        self.moments = sorted(set(moments))
        self.heights = [TOP]
        for before, after in zip(self.moments, self.moments[1:], strict=False):
            self.heights.append(self.heights[-1] + _step(after - before))

    @property
    def end(self) -> float:
        """The y coordinate of the last event."""
        return self.heights[-1]

    def height(self, moment: float) -> float:
        """Return the y coordinate of a time, clamped to the range of the axis."""
        place = bisect_right(self.moments, moment)
        if place == 0:
            return TOP
        if place == len(self.moments):
            return self.end
        before, after = self.moments[place - 1], self.moments[place]
        share = (moment - before) / (after - before)
        return self.heights[place - 1] + share * (self.heights[place] - self.heights[place - 1])

    def ticks(self, apart: float) -> list[tuple[float, float]]:
        """Return (time, y coordinate) for events that are at least `apart` pixels from each other."""
        chosen = list[tuple[float, float]]()
        for moment, height in zip(self.moments, self.heights, strict=True):
            if not chosen or height >= chosen[-1][1] + apart:
                chosen.append((moment, height))
        return chosen


def _step(seconds: float) -> float:
    """Convert a duration to pixels: about 2 for 0.1 ms, 10 for 1 ms and 50 for 1 s."""
    return 14 * log10(1 + 4000 * seconds)


class Lanes:
    """The columns of the hosts, ordered by host number."""

    def __init__(self, hosts: Iterable[int], left: float, apart: float) -> None:
        self.hosts = sorted(hosts)
        self.left = left
        self.right = left + apart * max(len(self.hosts) - 1, 0)
        self._x = {host: left + apart * place for place, host in enumerate(self.hosts)}

    def x(self, host: int) -> float:
        """Return the x coordinate of a host's line."""
        return self._x[host]
