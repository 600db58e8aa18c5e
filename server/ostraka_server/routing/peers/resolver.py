"""Resolves the host names of other nodes without blocking the event loop.

Rule 1: at most one lookup per name is in flight, however long the name servers take and however often callers retry.
Rule 2: a lookup is never abandoned. The system's resolver has its own timeouts, and may need several of them before it
reaches a name server that works.
Rule 3: if a lookup is slow or fails, the addresses from the last successful lookup are used.
"""

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka_server.base.logging_setup import LogLimiter, fields

SLOW_LOOKUP_S = 1.0
"""A lookup that takes longer is logged, and callers use the previous addresses if there are any."""

log = logging.getLogger("ostraka.peers")


def look_up(host: str) -> Sequence[str]:
    """Return the IP addresses of `host` from the system's resolver. Blocks. Raises OSError and UnicodeError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))


class Resolver:
    """Resolves host names in background threads."""

    def __init__(self, clock: Clock, lookup: Callable[[str], Sequence[str]] = look_up) -> None:
        self._clock = clock
        self._lookup = lookup
        self._log_limiter = LogLimiter(clock)
        self._in_flight: dict[str, asyncio.Event] = {}
        self._addresses: dict[str, Sequence[str]] = {}
        self._errors: dict[str, str] = {}

    async def resolve(self, host: str) -> Sequence[str]:
        """Return the IP addresses of `host`. Raises OSError if no lookup of this name has succeeded yet."""
        with suppress(ValueError):
            ip_address(host)
            return (host,)

        finished = self._in_flight.get(host) or self._start(host)
        if not await within(self._clock, self._clock.now() + SLOW_LOOKUP_S, finished.wait()):
            if self._log_limiter.is_due(host, "slow"):
                log.warning("name lookup is slow: check the name servers", extra=fields(host=host))
            if host not in self._addresses:
                await finished.wait()

        if host not in self._addresses:
            raise OSError(f"cannot resolve {host}: {self._errors[host]}")
        error = self._errors.get(host)
        if error and self._log_limiter.is_due(host, error):
            log.warning("name lookup failed: using the previous address", extra=fields(host=host, why=error))
        return self._addresses[host]

    def _start(self, host: str) -> asyncio.Event:
        """Start a lookup in a daemon thread. The loop's own thread pool would delay the exit of the process."""
        loop = asyncio.get_running_loop()

        def work() -> None:
            result: Sequence[str] | Exception
            try:
                result = self._lookup(host)
            except (OSError, UnicodeError) as error:
                result = error
            with suppress(RuntimeError):  # The loop is closed because the node has stopped.
                loop.call_soon_threadsafe(self._finish, host, result)

        finished = asyncio.Event()
        self._in_flight[host] = finished
        try:
            threading.Thread(target=work, name="lookup", daemon=True).start()
        except RuntimeError as error:  # The process has reached its limit on threads or memory.
            self._finish(host, error)
        return finished

    def _finish(self, host: str, result: Sequence[str] | Exception) -> None:
        if isinstance(result, Exception):
            self._errors[host] = str(result)
        else:
            self._addresses[host] = result
            self._errors.pop(host, None)
        self._in_flight.pop(host).set()
