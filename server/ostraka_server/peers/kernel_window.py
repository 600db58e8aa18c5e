"""Bounds the bulk data for a peer of a release before 0.7, which acknowledges nothing.

The local socket may hold as much unsent data as it has recently sent in `QUEUE_S`. The buffers of a proxy, and those of
a kernel other than Linux, are invisible.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Protocol

from ostraka.clock import Clock
from ostraka_server.flow.estimates import DecayingRate
from ostraka_server.peers.send_window import QUEUE_S

BACKLOG_BYTES_MIN = 32 << 10
"""The socket may always hold this much, so that an idle connection can discover its rate."""

POLL_S_MIN = 0.001
POLL_S_MAX = 0.016
"""The range of the intervals at which a full socket is checked. The event loop reports only a full kernel buffer."""

_SIOCOUTQNSD = 0x894B
"""Linux's request for the bytes in a socket's buffer that have never been sent."""


class Socket(Protocol):
    """The writing side of a connection."""

    written_bytes: int

    @property
    def untransmitted_bytes(self) -> int:
        """The bytes that were written and have not left this machine."""

    def write(self, frame: bytes) -> bool: ...


class KernelWindow:
    """A `send_queue.LinkWindow` that measures the link by how fast the local socket empties."""

    def __init__(self, socket: Socket, clock: Clock) -> None:
        self.turn_bytes = BACKLOG_BYTES_MIN
        self._socket = socket
        self._clock = clock
        self._rate = DecayingRate(QUEUE_S, clock.now())
        self._measured_at = -inf
        self._transmitted_bytes = 0
        """The bytes that had left this machine at `_measured_at`."""
        self._end = 0
        """The value up to which `Socket.written_bytes` may grow without another measurement."""
        self._is_waiting = False
        self._poll_s = POLL_S_MIN

    @property
    def backlog_bytes(self) -> int:
        return self._socket.untransmitted_bytes

    def fits(self, size: int) -> bool:
        end = self._socket.written_bytes + size
        if end > self._end or self._clock.now() >= self._measured_at + QUEUE_S:
            self._measure()
        return end <= self._end

    def has_room(self) -> bool:
        return self.fits(1)

    def write(self, frame: bytes) -> bool:
        return self._socket.write(frame)

    def wait(self, on_room: Callable[[], None]) -> None:
        def poll() -> None:
            self._poll_s = min(max(POLL_S_MIN, 2 * self._poll_s), POLL_S_MAX)
            self._measure()
            self._is_waiting = False
            on_room()

        if not self._is_waiting:
            self._is_waiting = True
            self._clock.call_at(self._clock.now() + self._poll_s, poll)

    def _measure(self) -> None:
        """Update the rate from what the socket has transmitted since the last call, and move the window's end."""
        now = self._clock.now()
        untransmitted = self._socket.untransmitted_bytes
        transmitted = self._socket.written_bytes - untransmitted
        progress = max(0, transmitted - self._transmitted_bytes)

        self._rate.add_accrued(progress, now)
        if not untransmitted:
            # The link keeps up, so it will probably take the next bytes too. uvloop writes them only after this
            # iteration, which makes the socket look full until then. The next poll therefore has no delay.
            self._poll_s = 0.0
            if self._is_waiting:
                # The link was idle although data waited, for example during a long iteration. The window was the
                # limit, so it grows to twice the amount that was transmitted.
                self._rate.per_s = max(self._rate.per_s, 2 * progress / QUEUE_S)

        self._measured_at = now
        self._transmitted_bytes = transmitted
        self._end = transmitted + max(BACKLOG_BYTES_MIN, int(self._rate.per_period))
        self.turn_bytes = self._end - self._socket.written_bytes


def unsent_in_kernel(transport: asyncio.BaseTransport) -> int:
    """Return the bytes that wait in the kernel for their first transmission, or 0 if the platform does not say."""
    if sys.platform == "linux" and (raw := transport.get_extra_info("socket")) is not None:
        with suppress(OSError, ValueError):  # The socket may have been closed.
            return int.from_bytes(fcntl.ioctl(raw.fileno(), _SIOCOUTQNSD, bytes(4)), sys.byteorder)
    return 0
