"""Identifies the callers of the synchronous client and lets them wait, whether they are threads or gevent's greenlets.

1. The event loop always runs on a thread of the operating system. As a greenlet, it would not renew leases while
   another greenlet computes, it would continue after a fork, and asyncio would consider it running in every greenlet.
2. A greenlet waits in its hub, which the loop wakes with a thread-safe callback. If the process forks meanwhile, the
   child's copy of that greenlet is not woken, just as the child has no copy of a waiting thread.
3. gevent can be activated at any time, so nothing here is decided at import.
"""

import _thread
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from ostraka._util import main_hub, process, thread_signals

new_lock: Final[Callable[[], _thread.LockType]] = process.original(_thread, "allocate_lock")
"""Creates a lock of the operating system, which gevent does not replace."""
thread_id: Final[Callable[[], int]] = process.original(_thread, "get_ident")
"""Returns the id of the operating system's thread, even in a greenlet."""


def uses_gevent() -> bool:
    """Return whether gevent has patched the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_anything_patched())


def current_caller() -> object:
    """Return the greenlet or thread that is running. A thread's main greenlet counts as that thread."""
    if uses_gevent():
        greenlet = sys.modules["gevent"].getcurrent()
        if greenlet.parent is not None:
            return greenlet
    return threading.current_thread()


def spawn(function: Callable[[], object], name: str, *, delays_forks: bool = False) -> None:
    """Run a function of the application in a new thread, or in a new greenlet if the application uses greenlets.

    With `delays_forks`, a fork waits for a limited time until that thread has ended.
    """
    if main_hub.spawn(function):
        return

    def run() -> None:
        try:
            thread_signals.call_unblocked(function)
        finally:
            allow_forks()

    allow_forks = process.delay_forks() if delays_forks else lambda: None
    try:
        # Starting a named thread waits until it runs, which the loop thread must not do. An unnamed thread does it.
        process.start_thread(partial(process.start_thread, run, name))
    except RuntimeError:
        allow_forks()
        raise


def new_signal() -> tuple[Callable[[], object], Callable[[], object]]:
    """Return a function that waits, and a function with which any thread ends that wait. Call each only once."""
    if uses_gevent():
        gevent = sys.modules["gevent"]
        hub = gevent.get_hub()
        main_hub.remember(hub)
        if hub is not gevent.getcurrent():  # The hub itself, which runs signal handlers, can wait only by blocking.
            signal = _GreenletSignal(hub)
            return signal.wait, signal.send

    lock = new_lock()  # A Future would be much slower.
    lock.acquire()
    return lock.acquire, lock.release


class _GreenletSignal:
    """Suspends one greenlet until another thread resumes it."""

    def __init__(self, hub: Any) -> None:
        self._loop = hub.loop
        self._waiter = sys.modules["gevent.hub"].Waiter(hub)

    def wait(self) -> None:
        with self._loop.async_() as watcher:
            watcher.start(lambda: None)  # A hub without an active watcher would raise LoopExit.
            self._waiter.get()

    def send(self) -> None:
        with suppress(ValueError):  # The greenlet was killed, and its hub has been destroyed.
            self._loop.run_callback_threadsafe(self._waiter.switch, None)
