"""Simulated TCP between hosts: bytes arrive in order, or the connection breaks.

Network faults appear as delays. A lost packet is retransmitted and delays the data behind it. A cut link holds back all
data until it is restored, and breaks the connections that wait for it too long.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from random import Random
from zlib import crc32

from tests.simulation.faults import Fault
from tests.simulation.network import USUAL_DELAY_S, Conditions, Links
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.message_text import describe
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.simulator.sites import Sites
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

RETRANSMISSION_S = (0.2, 0.6)
"""The range of delays before a lost packet is retransmitted."""


@dataclass(frozen=True, slots=True)
class Parcel:
    """Bytes in flight, and the callback that receives them."""

    what: str
    data: bytes
    take: Callable[[bytes], object]
    is_transmitted: bool = False
    """Whether the parcel has passed a route between sites."""

    def __str__(self) -> str:
        return describe(self.what, self.data)


class Line:
    """One direction of a connection."""

    __slots__ = (
        "_lines",
        "_name",
        "arrival",
        "broken",
        "free_at",
        "in_flight",
        "link",
        "lost",
        "receiver",
        "silence_timeout_s",
        "unsent",
    )

    def __init__(
        self,
        lines: Lines,
        link: Link,
        receiver: Callable[[], Process | None],
        *,
        silence_timeout_s: float,
        lost: Callable[[], object] = lambda: None,
    ) -> None:
        """Create a line.

        `receiver` returns the process that receives arriving bytes. If it returns None, the callback of `send` must
        handle that case. `lost` is called if nothing got through for `silence_timeout_s`.
        """
        self.link = link
        self.receiver = receiver
        self.silence_timeout_s = silence_timeout_s
        self.lost = lost
        self.broken = False
        """Whether the line has stopped delivering data."""
        self.arrival = 0.0
        """The arrival time of the last parcel."""
        self.free_at = 0.0
        """The time at which the last byte has been transmitted."""
        self.in_flight: deque[tuple[float, Parcel]] = deque()
        """The parcels in flight, each with its arrival time."""
        self.unsent = 0
        """The number of bytes that have not arrived, or between sites, that have not been transmitted."""
        self._lines = lines
        self._name = f"{link[0]} > {link[1]} {lines.number()}"

    def send(self, what: str, data: bytes, take: Callable[[bytes], object]) -> None:
        """Send bytes. `take(data)` is called later in the receiver, unless they are lost."""
        if not self.broken:
            self.unsent += len(data)
            self._lines.carry(self, Parcel(what, data, take))

    def arrive(self, timeline: Timeline, trace: Trace) -> None:
        """Deliver the next parcel, unless it was already delivered early. Called by `Lines`."""
        if self.broken or not self.in_flight:
            return
        arrival, parcel = self.in_flight[0]
        if arrival > timeline.now:
            return

        self.in_flight.popleft()
        if not parcel.is_transmitted:
            self.unsent -= len(parcel.data)
        process = self.receiver()
        trace.note(f"{self._name} {parcel.what} {len(parcel.data)} {crc32(parcel.data):08x}")
        if process is None:
            parcel.take(parcel.data)
        else:
            process.happen(self._name, partial(parcel.take, parcel.data))


class Lines(Links):
    """All connections between hosts, whose addresses are their numbers."""

    def __init__(self, timeline: Timeline, random: Random, trace: Trace) -> None:
        super().__init__(trace)
        self.conditions = Conditions()
        """Only `loss` and `straggle` affect a connection, by stalling it. TCP masks the other conditions."""
        self.bandwidth: float = inf
        """Bytes per second, in each direction of each connection."""
        self.sites = Sites(timeline, random)
        self._narrow: dict[Line, None] = {}
        """The lines on which the bandwidth limit has taken effect."""
        self._timeline = timeline
        self._random = random
        self._held: dict[Link, deque[tuple[float, Line, Parcel]]] = {}
        """The parcels that wait on each cut link, with the time at which they were sent and their line."""
        self._numbers = 0
        self._garbled = 0
        """The number of frames that are still to be corrupted."""
        self._garbling = random

    def number(self) -> int:
        """Return a unique number for a new line."""
        self._numbers += 1
        return self._numbers

    def carry(self, line: Line, parcel: Parcel) -> None:
        """Transmit a parcel, or hold it if its link is cut. Called by `Line`."""
        if self.blocked(line.link):
            self._trace.count("held by a partition")
            self._held.setdefault(line.link, deque()).append((self._timeline.now, line, parcel))
            self._timeline.after(line.silence_timeout_s, partial(self._time_out, line))
        else:
            self._post(line, parcel)

    def garble(self, parcels: int, random: Random) -> None:
        """Flip one bit in each of the next `parcels` frames between replicas."""
        self._garbled += parcels
        self._garbling = random

    def unblock(self, links: Iterable[Link]) -> None:
        links = tuple(links)
        super().unblock(links)
        for link in links:
            if not self.blocked(link):
                for _, line, parcel in self._held.pop(link, ()):
                    self._post(line, parcel)

    def calm(self) -> None:
        super().calm()
        self.conditions, self.bandwidth, self._garbled = Conditions(), inf, 0
        self.unblock(tuple(self._held))
        self._widen()

    def _widen(self) -> None:
        """Send the backlog of slow lines immediately. Otherwise the fault would outlast its end by minutes."""
        for line in self._narrow:
            parcels, line.in_flight = line.in_flight, deque()
            line.free_at = line.arrival = self._timeline.now
            for _, parcel in parcels:
                self._propagate(line, parcel, self._random.uniform(*USUAL_DELAY_S))
        self._narrow.clear()

    def _time_out(self, line: Line) -> None:
        """Break a line if its oldest held parcel has waited for the whole timeout."""
        waiting = (sent_at for sent_at, held_line, _ in self._held.get(line.link, ()) if held_line is line)
        oldest = next(waiting, None)
        if oldest is not None and oldest <= self._timeline.now - line.silence_timeout_s and not line.broken:
            self._trace.count("connection lost by silence")
            line.lost()

    def _post(self, line: Line, parcel: Parcel) -> None:
        if self._garbled and parcel.what == "frame":
            parcel = self._garble(parcel)
        if self.sites.usual is None:
            self._propagate(line, parcel, self._random_delay_s())
        else:
            self.sites.route(line.link).transmit(line, len(parcel.data), partial(self._on_segment, line, parcel))

    def _on_segment(self, line: Line, parcel: Parcel, start: int, end: int, delay_s: float) -> None:
        line.unsent -= end - start
        if self.conditions.delay_s != USUAL_DELAY_S:
            delay_s += self._random_delay_s()

        # A parcel is delivered whole, with its last segment. A late earlier segment delays it.
        if end == len(parcel.data):
            self._propagate(line, replace(parcel, is_transmitted=True), delay_s)
        else:
            line.arrival = max(line.arrival, self._timeline.now + delay_s)

    def _random_delay_s(self) -> float:
        delay_s = self._random.uniform(*self.conditions.delay_s)
        if delay_s > USUAL_DELAY_S[1]:
            self._trace.count(Fault.DELAY)
        return delay_s

    def _propagate(self, line: Line, parcel: Parcel, delay_s: float) -> None:
        """Deliver a parcel after a delay, which faults may extend."""
        conditions, now = self.conditions, self._timeline.now
        if conditions.loss and self._random.random() < conditions.loss:
            self._trace.count("stall")
            delay_s += self._random.uniform(*RETRANSMISSION_S)
        if conditions.straggle and self._random.random() < conditions.straggle:
            self._trace.count("stall")
            delay_s += self._random.uniform(0.0, conditions.straggle_s)

        # A parcel never overtakes an earlier one on its line.
        if self.bandwidth < inf:
            self._narrow[line] = None
        line.free_at = max(now, line.free_at) + len(parcel.data) / self.bandwidth
        line.arrival = max(line.free_at + delay_s, line.arrival, self.clogged_until(line.link))

        self._trace.message(*line.link, line.arrival, parcel)
        line.in_flight.append((line.arrival, parcel))
        self._timeline.at(line.arrival, partial(line.arrive, self._timeline, self._trace))

    def _garble(self, parcel: Parcel) -> Parcel:
        self._garbled -= 1
        self._trace.count(Fault.MALFORMED)
        data = bytearray(parcel.data)
        offset, bit = divmod(self._garbling.randrange(8 * len(data)), 8)
        data[offset] ^= 1 << bit
        return Parcel(parcel.what, bytes(data), parcel.take)
