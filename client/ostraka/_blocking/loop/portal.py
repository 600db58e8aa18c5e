"""The handle through which a synchronous client and its objects reach the background event loop."""

import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ostraka._blocking.loop.link import LoopLink
from ostraka._blocking.loop.standby import StandbyLink
from ostraka._blocking.waiting import current_caller
from ostraka._core.leases.owners import calling_thread
from ostraka._core.state.base import BaseClient
from ostraka._util import process


@contextmanager
def called_here() -> Iterator[None]:
    """Make the current thread count as the caller within a `with` block, so that it can inspect the locks it owns.

    If a calling thread is already recorded, it is kept.
    """
    process.check_fork()
    caller = calling_thread.get()
    if caller is None:
        caller = current_caller()
    before = calling_thread.set(caller)
    try:
        yield
    finally:
        calling_thread.reset(before)


class Portal:
    """A synchronous client's handle for running coroutines on the background event loop thread.

    Pass `is_short=True` to `run` if the coroutine meets the conditions of `DirectCalls.step`.

    The client shares its portal with its locks, leases, scans, watches and transactions. The client is closed when the
    last of them has been garbage collected."""

    def __init__(self, client: BaseClient, *, is_standby: bool = False) -> None:
        client._cores.is_pinned = True
        link = StandbyLink(client) if is_standby else LoopLink(client)
        self._link = link
        self.run = link.run
        self.complete = link.complete
        self.start = link.start
        self.close = link.close
        self.needs_standby = link.needs_standby

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Close the client when this object is freed, which happens after all finalizers in its reference cycle.

        `is_finalizing` is bound in advance, because an exiting interpreter may have cleared this module's variables.
        """
        if not is_finalizing():
            # Other finalizers in the cycle may still use the client, so it is closed only when the marker is freed.
            self._marker = _LifetimeMarker()
            finalizer = weakref.finalize(self._marker, self._link.start_closing)
            finalizer.atexit = False  # At exit, the exit handler closes the client, and waits for that.


class _LifetimeMarker:
    """An object that is freed together with its owner, but is too new to be part of the current garbage collection."""
