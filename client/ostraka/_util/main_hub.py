"""Passes the application's code from the SDK's threads to gevent's hub in the main thread.

A lock that gevent has patched is reliable only within one thread. A greenlet that waits for another thread to release
it gets `LoopExit` if its hub is idle. Callbacks, logging handlers and span exporters take such locks.

A permanent watcher would keep the hub busy and prevent `LoopExit`, but `gevent.wait()` would then never return. The SDK
avoids patched locks instead: the metrics take no lock, and the lock of a cache is not patched.
"""

import os
import sys
from collections.abc import Callable
from typing import Any

_hub: Any = None
"""The hub of the main thread, once one of its greenlets has made a blocking call."""


def remember(hub: Any) -> None:
    """Record a caller's hub if it belongs to the main thread. Any other hub can end with its thread."""
    global _hub
    if hub.main_hub:
        _hub = hub


def exists() -> bool:
    """Return whether the main hub is known, and has not been destroyed."""
    return _hub is not None and _hub.loop is not None


def is_here() -> bool:
    """Return whether the main hub exists, and belongs to the calling thread."""
    if not exists():
        return False

    # Each thread has one root greenlet, which is the parent of that thread's hub.
    root = sys.modules["gevent"].getcurrent()
    while root.parent is not None:
        root = root.parent
    return root is _hub.parent


def spawn(function: Callable[[], object]) -> bool:
    """Run a function in a new greenlet of the main hub. Return False, and do nothing, if there is no such hub.

    Any thread can call this. The function starts before any greenlet that this thread wakes later.
    """
    loop = None if _hub is None else _hub.loop
    if loop is None:
        return False
    try:
        loop.run_callback_threadsafe(_start, function, os.getpid())
    except ValueError:  # The hub has just been destroyed.
        return False
    return True


def _start(function: Callable[[], object], pid: int) -> None:
    if pid == os.getpid():  # A forked process inherits the hub's pending callbacks.
        sys.modules["gevent"].Greenlet(function).switch()  # `gevent.spawn` would queue it behind later callbacks.
