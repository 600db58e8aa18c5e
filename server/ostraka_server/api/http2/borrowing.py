"""Lets a client send large requests without waiting a round trip for the window of each stream.

The server announces a wider initial window, so the client can send more on a stream than the application has granted.
The stream's window then becomes negative: it *borrows* the excess until later grants cover it. Once the streams have
borrowed `BORROWED_BYTES_MAX` together, the server announces the usual window again.
"""

from typing import Final

from ostraka_server.api.http2.frames import DEFAULT_FRAME_BYTES, DEFAULT_WINDOW_BYTES

BORROWED_BYTES_MAX: Final = 4 << 20
"""How far the streams together may exceed their windows before the usual window is announced again."""


class Borrowing:
    """Tracks how much the streams of one connection may borrow, and how much they have borrowed."""

    def __init__(self, usual_window_bytes: int) -> None:
        self.extra_bytes = 0
        """How far the initial window that was announced last exceeds the usual one."""
        self._extra_bytes_max = 0
        """The highest `extra_bytes` so far, on which data that is still in flight may rely."""
        self._early_bytes = max(0, DEFAULT_WINDOW_BYTES - usual_window_bytes)
        """How far a client that has not seen the settings yet may exceed a stream's window."""
        self._borrowed_bytes = 0
        """The sum of the negative windows of the open streams."""

    @property
    def is_exhausted(self) -> bool:
        """Whether the streams have borrowed too much for a wider window."""
        return self._borrowed_bytes > BORROWED_BYTES_MAX

    def record_announcement(self, extra_bytes: int) -> None:
        """Record that the initial window now exceeds the usual one by `extra_bytes`."""
        self.extra_bytes = extra_bytes
        self._extra_bytes_max = max(self._extra_bytes_max, extra_bytes)

    def record_window(self, *, before: int, after: int) -> None:
        """Record a change of a stream's window. The window of a closed stream counts as 0."""
        self._borrowed_bytes += max(0, -after) - max(0, -before)

    def allows(self, excess_bytes: int, connection_window_bytes: int) -> bool:
        """Return whether a correct client can have exceeded a stream's window by `excess_bytes`."""
        if excess_bytes <= self._early_bytes:
            return True

        # One frame crosses `BORROWED_BYTES_MAX`, and the client may send a whole window of the connection before it
        # sees the narrower windows.
        total_bytes_max = BORROWED_BYTES_MAX + DEFAULT_FRAME_BYTES + connection_window_bytes
        return excess_bytes <= self._extra_bytes_max and self._borrowed_bytes <= total_bytes_max
