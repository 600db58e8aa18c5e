"""Shares the connection to one peer, so that bulk data delays neither heartbeats nor the traffic of other groups.

Bytes that have reached the socket cannot be overtaken, so bulk data waits here instead, in *lanes*. Small messages have
no lane, and are written immediately.

Rule 1. Bulk data is written only while the socket holds less unsent data than it has recently sent in `BACKLOG_S`.
Rule 2. Each lane keeps its order, and the lanes share the bandwidth equally.
Rule 3. A frame that exceeds its lane's share is written in fragments, if the peer's release can reassemble them.
Rule 4. Above `QUEUED_BYTES_MAX`, the longest lane of replica messages is dropped. Consensus repairs that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from math import exp, inf
from typing import Protocol

from ostraka.clock import Clock
from ostraka_server.peers.frames import FRAME_BYTES_MAX, MalformedFrame, encode, parse, seal
from ostraka_server.wire.replica_pb2 import Fragment, Frame

BACKLOG_S = 0.05
"""The time for which a heartbeat waits behind bulk data in the socket."""

BACKLOG_BYTES_MIN = 32 << 10
"""The socket may always hold this much, so that an idle connection can discover its rate."""

SHARE_BYTES_MIN = 8 << 10
"""A lane writes at least this much in its turn, because each frame has a fixed cost."""

QUEUED_BYTES_MAX = 64 << 20

POLL_S_MIN = 0.001
POLL_S_MAX = 0.016
"""The range of the intervals at which a full socket is checked. The event loop reports only a full kernel buffer."""

REQUESTS = 0
"""The lane of `rpc.py`, which is never dropped."""

UNFINISHED_LANES_MAX = 4096
UNFINISHED_BYTES_MAX = QUEUED_BYTES_MAX + 2 * FRAME_BYTES_MAX
"""The limits for the frames of which a receiver has only some fragments. No correct sender reaches them."""


class Wire(Protocol):
    """The writing side of a connection."""

    written_bytes: int

    @property
    def untransmitted_bytes(self) -> int:
        """The bytes that were written and have not left this machine."""

    def write(self, frame: bytes) -> bool: ...
    def close(self) -> None: ...


@dataclass(slots=True)
class _Lane:
    bodies: deque[bytes] = field(default_factory=deque)
    """The serialized frames, without their headers and sequence numbers."""
    size: int = 0
    offset: int = 0
    """The bytes of the first frame that have been written."""


class SendQueue:
    """The bulk data that waits for one connection."""

    def __init__(self, wire: Wire, clock: Clock, sequence: Callable[[], int]) -> None:
        """Create the queue. `sequence` returns the log's sequence number, which must not decrease on the wire."""
        self.may_fragment = False
        self.queued_bytes = 0
        self._wire = wire
        self._clock = clock
        self._sequence = sequence
        self._lanes: dict[int, _Lane] = {}  # In the order of their turns.
        self._emptied_at: dict[int, float] = {}
        self._measured_at = -inf
        self._transmitted_bytes = 0
        self._recent_bytes = 0.0
        self._end = 0
        """The value up to which `Wire.written_bytes` may grow without another measurement."""
        self._is_waiting = False
        self._has_timer = False
        self._poll_s = POLL_S_MIN

    @property
    def lanes(self) -> Collection[int]:
        """The lanes in which data is waiting."""
        return self._lanes.keys()

    def last_queued_at(self, lane: int) -> float:
        """Return the latest time at which data was waiting in a lane, or `-inf`."""
        return self._clock.now() if lane in self._lanes else self._emptied_at.get(lane, -inf)

    def may_bypass(self, size: int) -> bool:
        """Return whether this many bytes can be written directly, because nothing waits and the socket has room."""
        if self._lanes:
            return False
        if self._wire.written_bytes + size <= self._end and self._clock.now() < self._measured_at + BACKLOG_S:
            return True
        return size <= self._measure_room()

    def add(self, lane: int, frame: Frame) -> None:
        """Queue a frame for the next `flush`."""
        body = frame.SerializeToString()
        queue = self._lanes.setdefault(lane, _Lane())
        queue.bodies.append(body)
        queue.size += len(body)
        self.queued_bytes += len(body)

    def flush(self) -> None:
        """Write as much as the socket has room for. The rest is written as the socket drains."""
        while self._lanes and (room := self._measure_room()) > 0:
            share = max(SHARE_BYTES_MIN, room // len(self._lanes))
            while self._lanes and self._wire.written_bytes < self._end:
                self._take_turn(next(iter(self._lanes)), share)

        self._is_waiting = bool(self._lanes)
        if self._is_waiting and not self._has_timer:
            self._has_timer = True
            self._clock.call_at(self._clock.now() + self._poll_s, self._poll)

    def drop_excess(self) -> int:
        """Apply rule 4, and return the number of frames that were dropped."""
        if self.queued_bytes <= QUEUED_BYTES_MAX:
            return 0

        dropped = 0
        for lane, queue in sorted(self._lanes.items(), key=lambda item: -item[1].size):
            if lane == REQUESTS or self.queued_bytes <= QUEUED_BYTES_MAX:
                continue
            kept = 1 if queue.offset else 0  # The peer is waiting for the rest of a frame that has begun.
            while len(queue.bodies) > kept:
                self._release(queue, queue.bodies.pop())
                dropped += 1
            if not kept:
                del self._lanes[lane]
        return dropped

    def clear(self) -> None:
        """Drop everything, because the connection has ended."""
        self._lanes.clear()
        self.queued_bytes = 0

    def _poll(self) -> None:
        self._has_timer = False
        self._poll_s = min(max(POLL_S_MIN, 2 * self._poll_s), POLL_S_MAX)
        self.flush()

    def _measure_room(self) -> int:
        """Return the bytes that rule 1 permits now."""
        now = self._clock.now()
        periods = (now - self._measured_at) / BACKLOG_S
        untransmitted = self._wire.untransmitted_bytes
        transmitted = self._wire.written_bytes - untransmitted
        progress = max(0, transmitted - self._transmitted_bytes)

        self._recent_bytes = self._recent_bytes * exp(-periods) + progress / max(1.0, periods)
        if not untransmitted:
            self._poll_s = 0.0  # A fast link takes the next bytes too, but uvloop writes them after this iteration.
            if self._is_waiting:  # The link was idle although data waited, for example during a long iteration.
                self._recent_bytes = max(self._recent_bytes, 2 * progress)

        self._measured_at = now
        self._transmitted_bytes = transmitted
        self._end = transmitted + max(BACKLOG_BYTES_MIN, int(self._recent_bytes))
        return self._end - self._wire.written_bytes

    def _take_turn(self, lane: int, share: int) -> None:
        """Write about `share` bytes of a lane, and move it behind the others."""
        queue = self._lanes.pop(lane)
        end = self._wire.written_bytes + share
        while queue.bodies and (room := end - self._wire.written_bytes) > 0:
            if not self._wire.write(self._next_frame(lane, queue, max(room, SHARE_BYTES_MIN))):
                self.clear()
                self._wire.close()  # A request or a fragment may be lost only together with the connection.
                return

        if queue.bodies:
            self._lanes[lane] = queue
        else:
            self._emptied_at[lane] = self._clock.now()

    def _next_frame(self, lane: int, queue: _Lane, room: int) -> bytes:
        body = queue.bodies[0]
        frame = Frame(sequence=self._sequence())
        if not queue.offset and (len(body) <= room or not self.may_fragment):
            self._release(queue, queue.bodies.popleft())
            return seal(body + frame.SerializeToString())  # Protobuf merges concatenated messages.

        frame.fragment.lane = lane
        frame.fragment.data = body[queue.offset : queue.offset + room]
        queue.offset += room
        if queue.offset >= len(body):
            frame.fragment.is_last = True
            queue.offset = 0
            self._release(queue, queue.bodies.popleft())
        return encode(frame)

    def _release(self, queue: _Lane, body: bytes) -> None:
        queue.size -= len(body)
        self.queued_bytes -= len(body)


class Reassembler:
    """Joins the fragments that arrive on one connection."""

    def __init__(self) -> None:
        self._unfinished: dict[int, bytearray] = {}
        self._size = 0

    def add(self, fragment: Fragment) -> Frame | None:
        """Return the frame that a fragment completes, if any. Raises MalformedFrame."""
        data = fragment.data
        body = self._unfinished.setdefault(fragment.lane, bytearray())
        body += data
        self._size += len(data)
        if self._size > UNFINISHED_BYTES_MAX or len(self._unfinished) > UNFINISHED_LANES_MAX:
            raise MalformedFrame("the peer has left too many frames unfinished: check that it is an Ostraka node")
        if not fragment.is_last:
            return None

        del self._unfinished[fragment.lane]
        self._size -= len(body)
        return parse(bytes(body))
