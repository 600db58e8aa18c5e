"""Bounds the bulk data that a peer has not acknowledged, wherever it waits: in a kernel, a proxy or a router.

The sender puts *marks* between its frames. A mark has the number of bytes so far, and the peer returns it immediately.

Rule 1. The window is what the link delivers in `ROUND_TRIPS` round trips and `QUEUE_S`, plus `GROWTH_BYTES`.
It covers one more round trip until a queue has formed.
Rule 2. The rate is the highest of the last `RATE_KEPT_S`. An unused window therefore shrinks, as that of TCP does.
Rule 3. Every mark can lower the estimate of the round trip, but only a *probe* can raise it. That is a mark with no
data ahead of it or of its acknowledgement. Otherwise the window would mistake its own queue for distance, and grow.
Rule 4. If a full window is acknowledged all at once, a busy node was the limit and not the link. The window doubles.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.base.flow.estimates import WindowedExtreme
from ostraka_server.routing.peers.frames import encode
from ostraka_server.wire.replica_pb2 import Frame

ROUND_TRIPS = 2
"""One round trip would only sustain the current rate. The second lets it grow, and covers a lost packet."""

QUEUE_S = 0.05
"""Keeps the link busy during an iteration of either node's event loop."""

WINDOW_BYTES_MIN = 64 << 10
"""The window of an idle connection. A link of 1 Mbit/s carries it within an election timeout."""

WINDOW_BYTES_MAX = 32 << 20
"""It bounds the memory of the socket's buffer, and carries 2 Gbit/s at 120 ms."""

GROWTH_BYTES = 32 << 10
"""Lets a small window grow next to a large one whose queue it shares, until their rates are equal."""

GROWTH_FACTOR_MAX = 4
"""A window exceeds the amount that was measured by at most this factor, because shapers let short bursts pass."""

MARKS_PER_WINDOW = 4
"""A window has several marks, so that it advances before it is empty."""

RATE_KEPT_S = 1.0
"""How long a measurement of the link's rate counts."""

PROBE_INTERVAL_S = 10.0
"""A saturated connection drains this often for a probe, which costs it one round trip."""

IDLE_PROBE_INTERVAL_S = 1.0
"""A connection that is idle anyway is probed more often, so that it need not drain."""

ROUND_TRIP_S_MAX = 0.3
"""A longer measurement shows a pause rather than a distance."""


class _Mark(NamedTuple):
    """A request for an acknowledgement, which the peer has not returned yet."""

    position: int
    """The number of bytes that were written before the mark."""
    sent_at: float
    frame_start: int
    """The position of the frame that the mark follows. A probe follows none."""
    in_flight_bytes: int
    """The bytes that were in flight when the mark was sent, which is 0 for a probe."""
    first_sent_at: float
    """The time at which the first of those bytes was sent."""


class SendWindow:
    """The window for one direction of a connection. It decides how much bulk data may be on its way."""

    def __init__(self, write: Callable[[bytes], bool], clock: Clock) -> None:
        self.peer_position = 0
        """The latest mark of the opposite direction."""
        self._write = write
        self._clock = clock
        self._position = 0
        """The number of bytes that have been written through the window."""
        self._marked_position = 0
        """The position of the latest mark."""
        self._acknowledged_position: int | None = None
        """The latest acknowledgement, until it has been processed."""
        self._marks = deque[_Mark]()
        self._round_trip_s = WindowedExtreme(min)
        self._measured_bytes = WindowedExtreme(max)
        """The sizes of the window that the recent acknowledgements justify."""
        self._on_room: Callable[[], None] | None = None
        self._probed_at = clock.now()

    def probe(self) -> None:
        """Measure the round trip. Call this after the exchange of Hellos, while the connection is still idle."""
        self._probe(self._clock.now())

    @property
    def turn_bytes(self) -> int:
        """The bytes that all lanes together should write before they ask `has_room` again."""
        return self._size() // MARKS_PER_WINDOW

    @property
    def backlog_bytes(self) -> int:
        """The bytes that were written, and are queued somewhere on their way."""
        # Data that was sent less than a round trip ago may just be traveling, so only older marks show a backlog.
        due_before = self._clock.now() - (self._round_trip_s.value or 0.0)
        overdue = [mark for mark in self._marks if mark.sent_at < due_before]
        return overdue[-1].position - overdue[0].frame_start if overdue else 0

    def fits(self, size: int) -> bool:
        """Return whether this many bytes can be written in one piece."""
        return (size <= WINDOW_BYTES_MIN and not self._marks) or size <= self._size() - self._in_flight_bytes()

    def has_room(self) -> bool:
        """Return whether a lane may take its turn."""
        is_draining = bool(self._marks) and self._clock.now() >= self._probed_at + PROBE_INTERVAL_S
        return self._in_flight_bytes() < self._size() and not is_draining

    def wait(self, on_room: Callable[[], None]) -> None:
        """Call `on_room` once, when a window that has no room may have some again."""
        self._on_room = on_room

    def write(self, frame: bytes) -> bool:
        """Write a frame, and count it. Return False if the connection has ended."""
        end = self._position + len(frame)
        unmarked_bytes = end - self._marked_position

        # No mark is due until a turn's bytes have been written. The first test only avoids computing `turn_bytes`.
        if unmarked_bytes * MARKS_PER_WINDOW < WINDOW_BYTES_MIN or unmarked_bytes < self.turn_bytes:
            self._position = end
            return self._write(frame)

        now = self._clock.now()
        if now >= self._probed_at + IDLE_PROBE_INTERVAL_S and not self._marks:
            self._probe(now)
        first_sent_at = self._marks[0].sent_at if self._marks else now
        mark = _Mark(end, now, self._position, self._in_flight_bytes() + len(frame), first_sent_at)
        self._position = end
        return self._write(frame) and self._send(mark)

    def acknowledge(self, position: int) -> None:
        """Receive an acknowledgement. Those of one iteration are processed together, to notice an emptied window."""
        if self._acknowledged_position is None:
            asyncio.get_running_loop().call_soon(self._advance)
        self._acknowledged_position = position

    def _in_flight_bytes(self) -> int:
        # Small frames before the oldest mark may have arrived long ago. Counting them would overstate the rate.
        return self._position - self._marks[0].frame_start if self._marks else 0

    def _size(self) -> int:
        self._measured_bytes.expire(self._clock.now() - RATE_KEPT_S)
        size = GROWTH_BYTES + int(self._measured_bytes.value or 0)
        return max(WINDOW_BYTES_MIN, min(size, WINDOW_BYTES_MAX))

    def _probe(self, now: float) -> None:
        """Send a mark that measures the round trip. No other mark may be in flight."""
        self._probed_at = now
        self._peer_position_at_probe = self.peer_position
        self._send(_Mark(self._position, sent_at=now, frame_start=self._position, in_flight_bytes=0, first_sent_at=now))

    def _send(self, mark: _Mark) -> bool:
        self._marks.append(mark)
        self._marked_position = mark.position
        return self._write(encode(Frame(mark=mark.position)))

    def _advance(self) -> None:
        """Remove and measure the acknowledged marks, and resume a sender that waits for room."""
        position = self._acknowledged_position or 0
        self._acknowledged_position = None
        now = self._clock.now()
        in_flight_bytes = self._in_flight_bytes()
        marks_in_flight = len(self._marks)
        while self._marks and self._marks[0].position <= position:
            self._measure(self._marks.popleft(), now)

        on_room = self._on_room
        if on_room is None:
            return

        # If a full window was acknowledged all at once, the link has been idle although data waited. A busy node was
        # then the limit, and the window doubles.
        if marks_in_flight >= MARKS_PER_WINDOW - 1 and not self._marks:
            self._measured_bytes.add(2 * in_flight_bytes, now)
        self._on_room = None
        on_room()

    def _measure(self, mark: _Mark, now: float) -> None:
        """Update the round trip from an acknowledged mark, and also the window's size unless the mark is a probe."""
        duration_s = now - mark.sent_at
        self._round_trip_s.add(min(duration_s, ROUND_TRIP_S_MAX), now)

        if mark.in_flight_bytes:
            self._measured_bytes.add(self._justified_size(mark, now), now)
        elif self.peer_position - self._peer_position_at_probe < WINDOW_BYTES_MIN // 2:
            # Hardly any data came the other way during this probe, so its acknowledgement has met no queue either.
            # Older samples may therefore expire, which lets the estimate rise.
            # The previous probe still counts, because a single one may have met a pause or a lost packet.
            self._round_trip_s.expire(now - 1.5 * PROBE_INTERVAL_S)

    def _justified_size(self, mark: _Mark, now: float) -> float:
        """Return the size of the window that the acknowledgement of a mark justifies, in bytes."""
        duration_s = now - mark.sent_at
        round_trip_s = self._round_trip_s.value or 0.0

        # A retransmission uses up the round trip for growth. A mark that has met hardly any queue earns another.
        has_met_queue = duration_s >= ROUND_TRIPS * round_trip_s + QUEUE_S / 2
        round_trips = ROUND_TRIPS if has_met_queue else ROUND_TRIPS + 1
        target_s = round_trips * round_trip_s + QUEUE_S

        # A steady stream occupies the link during the whole round trip. A burst does not, and shows a higher rate.
        transmission_s = min(duration_s, now - mark.first_sent_at - round_trip_s)
        # After a lost acknowledgement, bytes count as in flight that have long arrived. They cannot have crossed
        # the link faster than they were sent.
        transmission_s = max(transmission_s, mark.sent_at - mark.first_sent_at)

        # The window is what the link delivers in `target_s` at this rate.
        factor = target_s / max(transmission_s, target_s / GROWTH_FACTOR_MAX)
        return factor * mark.in_flight_bytes
