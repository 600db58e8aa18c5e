"""Decides how long a silent client may take to respond to a ping."""

from math import inf
from typing import Final

from ostraka_server.replica.calls.unsent import WRITE_TIMEOUT_MS

READ_BYTES_PER_S_MIN: Final = 16 << 10
"""The rate at which a client is assumed to read the output that precedes a ping."""


class Keepalive:
    """The last ping of one connection. Its timeout starts only when the client can have read the earlier output."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._pinged_at = -inf
        self._resumed_at = -inf
        self._preceding_bytes = 0

    def record_ping(self, now: float, preceding_bytes: int) -> None:
        """Record a ping that the client sees after it has read `preceding_bytes` of output."""
        self._pinged_at = now
        self._preceding_bytes = preceding_bytes

    def record_writing_resumed(self, now: float) -> None:
        """Record that the socket accepts output again. A ping could not leave until now."""
        self._resumed_at = now

    def awaits_response(self, last_input_at: float) -> bool:
        """Return whether the client has been silent since the last ping. Any input counts as a response."""
        return self._pinged_at > last_input_at

    def deadline(self, is_writing_paused: bool) -> float:
        """Return when the last ping counts as unanswered."""
        reading_s = WRITE_TIMEOUT_MS / 1000
        if not is_writing_paused:
            reading_s = min(reading_s, self._preceding_bytes // READ_BYTES_PER_S_MIN)
        sent_at = max(self._pinged_at, self._resumed_at)
        return sent_at + reading_s + self._timeout_s
