"""Pauses the background event loops between two callbacks while another thread forks.

A child gets only the forking thread. A lock that a loop thread holds at that moment, such as one of OpenSSL's during a
handshake or one in an application's validator, stays locked in the child, whose own loop would wait for it forever.
"""

import _thread
import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from ostraka._blocking.waiting import thread_id
from ostraka._util import process
from ostraka._util.clock import BootClock

WAIT_S: Final = 1.0
"""The time for which a fork waits for the loops. A callback may itself be waiting for the forking thread."""
PAUSE_MAX_S: Final = 2 * WAIT_S
"""The time after which a loop continues anyway. A signal handler on the forking thread may be waiting for it."""


class ForkPause:
    """Keeps event loops of other threads from running callbacks, from `begin` until `end`."""

    def __init__(self) -> None:
        self._ended = process.held_lock()

    def begin(self, loops: Iterable[asyncio.AbstractEventLoop]) -> None:
        """Wait for a limited time until each loop has paused, and the name lookups in progress have ended."""
        clock = BootClock()
        deadline = clock.now() + WAIT_S
        for loop in loops:
            paused = process.held_lock()
            with suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(self._pause, paused)
                paused.acquire(timeout=max(0.0, deadline - clock.now()))

        # This comes last, because a running loop could begin another lookup.
        for delay in process.fork_delays.copy():
            if delay.acquire(timeout=max(0.0, deadline - clock.now())):
                delay.release()

    def end(self) -> None:
        """Let the loops continue. One that has not paused yet no longer does."""
        self._ended.release()

    def _pause(self, paused: _thread.LockType) -> None:
        paused.release()
        if self._ended.acquire(timeout=PAUSE_MAX_S):
            self._ended.release()


class _ForkHooks:
    """Begins a pause before each fork, and ends it in the parent."""

    def __init__(self, other_loops: Callable[[], Iterable[asyncio.AbstractEventLoop]]) -> None:
        self._other_loops = other_loops
        self._pauses: dict[int, ForkPause] = {}
        """For each thread that is forking, its pause of the loop threads."""

    def before_fork(self) -> None:
        process.check_fork()  # After a fork in C code, the loops of the parent would still be listed.
        pause = ForkPause()
        self._pauses[thread_id()] = pause
        pause.begin(self._other_loops())

    def after_fork_in_parent(self) -> None:
        pause = self._pauses.pop(thread_id(), None)
        if pause is not None:
            pause.end()

    def _restart_in_child(self) -> None:
        self._pauses = {}


def pause_during_forks(other_loops: Callable[[], Iterable[asyncio.AbstractEventLoop]]) -> None:
    """From now on, pause during each fork the event loops that `other_loops` returns to the forking thread."""
    if hasattr(os, "register_at_fork"):
        hooks = _ForkHooks(other_loops)
        process.restart_after_fork(hooks)
        os.register_at_fork(before=hooks.before_fork, after_in_parent=hooks.after_fork_in_parent)
