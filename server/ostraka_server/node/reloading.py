"""Reloads a node's TLS files and its admin token outside the event loop, because their file system may hang.

The event loop only reads the last result. Each kind of file has a thread of its own, so that one share delays no other.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from ostraka._util.clock import Clock
from ostraka_server.base.logging_setup import LogLimiter
from ostraka_server.services.status.problems import Finding, Kind

INTERVAL_S: Final = 0.2
"""This is less than a command takes to start, so a script can write a token or a certificate and use it next."""

TOLERATED_S: Final = 10.0
"""A reload that takes longer is reported."""

log = logging.getLogger("ostraka.node")


class Reloader:
    """Calls a function that reloads files every `INTERVAL_S`, in a thread that is never joined."""

    def __init__(self, node: str, what: str, reload: Callable[[], None], clock: Clock) -> None:
        """Start the thread. `what` names the files in messages, such as "TLS files"."""
        self._node = node
        self._what = what
        self._reload = reload
        self._clock = clock
        self._began_at = inf
        """When the reload in progress began, or infinity if there is none."""
        self._is_closed = threading.Event()
        threading.Thread(target=self._run, name=what, daemon=True).start()

    def findings(self) -> Iterator[Finding]:
        """Report a reload that hangs. This is a check of the `ProblemMonitor`."""
        if self._clock.now() >= self._began_at + TOLERATED_S:
            yield Kind.WOULD_NOT_RESTART.problem(
                f"{self._node} would not start again, because reading its {self._what} hangs. It keeps using the "
                "previous contents. Repair that file system before you restart the node.",
                f"{self._node} could not read its {self._what}",
                instance=self._what,
            )

    def close(self) -> None:
        """End the thread after the reload in progress, without waiting for it."""
        self._is_closed.set()

    def _run(self) -> None:
        log_limiter = LogLimiter(self._clock)
        while not self._is_closed.wait(INTERVAL_S):
            self._began_at = self._clock.now()
            try:
                self._reload()
            except Exception:
                if log_limiter.is_due(self._what):
                    log.exception("cannot reload the %s", self._what)
            self._began_at = inf
