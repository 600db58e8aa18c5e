"""Remembers why the connections to one node have failed. This module does no I/O.

1. A host name such as `localhost` can have several IP addresses, and gRPC reports the error of only one. The error of
   an IP address that accepted the connection describes the node, so it replaces the error of one that did not.
2. gRPC logs every failed TLS handshake to standard error, and only a setting for the whole process can disable that.
   Handshakes are therefore repeated with exponential backoff. Other failures are not, because a node that restarts
   must be found quickly.
"""

from __future__ import annotations

import math
import re
from typing import Final

HANDSHAKE_PAUSE_MIN_S: Final = 1.0
HANDSHAKE_PAUSE_MAX_S: Final = 5.0
REMEMBERED_S: Final = 10.0
"""The time for which connection errors are reported from the IP address that last accepted a connection, in preference
to those from the host name's other addresses. It is limited because the name may move."""

_IP_ADDRESS: Final = re.compile(r"last error: \w+: (ipv[46]:\S+): ")
_NOT_ACCEPTED: Final = "Failed to connect to remote host"
_HANDSHAKE_FAILED: Final = "handshake failed (TSI_PROTOCOL_FAILURE)"


class ConnectFailures:
    """Tracks the failures to connect to one node since the last success, to report their cause and to back off.

    The `details` arguments of its methods are gRPC's descriptions of those failures.
    """

    def __init__(self) -> None:
        self._accepted_by = ""
        """The IP address, among those of the node's host name, that last accepted a connection."""
        self._details = ""
        self._failed_at = self._paused_until = -math.inf
        self._pause_s = HANDSHAKE_PAUSE_MIN_S

    def record(self, details: str, now: float) -> str:
        """Record a failure to connect, and return the most informative description to report for it."""
        found = _IP_ADDRESS.search(details)
        if found is None:
            return details
        if _NOT_ACCEPTED in details:
            if found[1] == self._accepted_by:
                self._failed_at = -math.inf
            return self._details if now < self._failed_at + REMEMBERED_S else details
        self._accepted_by, self._details, self._failed_at = found[1], details, now
        if _HANDSHAKE_FAILED in details and now >= self._paused_until:
            self._paused_until = now + self._pause_s
            self._pause_s = min(2 * self._pause_s, HANDSHAKE_PAUSE_MAX_S)
        return details

    def paused_by(self, now: float) -> str | None:
        """Return the last TLS handshake failure while its backoff forbids a new connection, and otherwise None."""
        return self._details if now < self._paused_until else None
