"""Stops the workers of this process on SIGTERM, and closes its registrations.

They all share one signal handler, because they can end in any order. Ctrl-C needs no handler: it interrupts
`Queue.run` like any other call, which releases the running jobs.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any, Final

from ostraka._util import process
from ostraka._util.clock import BootClock, block_thread
from ostraka._util.init_process import exit_now

GRACE_S: Final = 0.5
"""The time by which a cleanup may exceed its timeout before the handler stops waiting for its event loop."""


@dataclass(frozen=True, eq=False)
class Cleanup:
    """Work that must end before SIGTERM reaches the previous handler."""

    begin: Callable[[float, Callable[[], None]], None]
    """Takes the remaining time and a function, which it calls on the main thread when the work has ended."""
    timeout_s: float


class _Handler:
    """A handler of SIGTERM that stops workers, runs cleanups, and then calls the handler that it has replaced.

    A web server that runs a worker as a task therefore still gets its signal.

    The handler is never installed again after its last worker has ended. The application may have installed a
    handler that calls it, and the two would then call each other.
    """

    def __init__(self, previous: Any) -> None:
        self.stops: list[Callable[[], object]] = []
        self.cleanups: list[Cleanup] = []
        self._previous = previous
        self._clock = BootClock()
        self._held_signals: list[Callable[[], None]] = []
        """The function that forwards a signal, while that signal waits for the cleanups."""

    @property
    def is_needed(self) -> bool:
        """Whether a worker, a cleanup or a waiting signal still depends on this handler."""
        return bool(self.stops or self.cleanups or self._held_signals)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._held_signals:  # A second signal ends the wait.
            self._release_signal()
            return

        stops = self.stops.copy()
        for stop in stops:
            stop()

        self._held_signals.append(partial(self._forward, number, frame, has_workers=bool(stops)))
        cleanups = self.cleanups.copy()
        self.cleanups.clear()
        if cleanups:
            self._clean_up(cleanups)
        else:
            self._release_signal()

    def _clean_up(self, cleanups: list[Cleanup]) -> None:
        """Begin the cleanups, and release the signal after the last one. Those of an event loop end only later."""
        began = self._clock.now()
        unfinished = set(cleanups)

        def finish(cleanup: Cleanup) -> None:
            unfinished.discard(cleanup)
            if not unfinished:
                self._release_signal()

        for cleanup in cleanups:
            left_s = began + cleanup.timeout_s - self._clock.now()
            cleanup.begin(left_s, partial(finish, cleanup))

        if unfinished:
            limit_s = max(cleanup.timeout_s for cleanup in cleanups) + GRACE_S
            with suppress(RuntimeError):  # No thread can be started.
                process.start_thread(partial(self._signal_again, limit_s))

    def _signal_again(self, after_s: float) -> None:
        """End the wait with a second signal if the application is blocking its event loop."""
        block_thread(after_s)
        main_thread = threading.main_thread().ident
        if self._held_signals and main_thread is not None:
            if sys.platform == "win32":
                signal.raise_signal(signal.SIGTERM)
            else:
                signal.pthread_kill(main_thread, signal.SIGTERM)

    def _release_signal(self) -> None:
        try:  # A second signal could take the function between a check and the `pop`.
            forward = self._held_signals.pop()
        except IndexError:
            return
        forward()

    def _forward(self, number: int, frame: FrameType | None, *, has_workers: bool) -> None:
        would_end_process = self._previous in (signal.SIG_DFL, exit_now)
        if not would_end_process:
            self._previous(number, frame)
        elif not has_workers:
            # No worker will return and let the program end, so the signal must end it.
            is_restored = self.restore()
            if is_restored:
                signal.raise_signal(number)

    def restore(self) -> bool:
        """Give SIGTERM back, unless the application has installed another handler. Return whether that was done."""
        is_installed = signal.getsignal(signal.SIGTERM) is self
        if is_installed:
            signal.signal(signal.SIGTERM, self._previous)
        return is_installed


def _install_handler() -> _Handler | None:
    """Take over SIGTERM. Return None if the signal is ignored, or if this is not the main thread."""
    current = signal.getsignal(signal.SIGTERM)
    if current in (signal.SIG_IGN, None) or threading.current_thread() is not threading.main_thread():
        return None
    if isinstance(current, _Handler):
        return current

    handler = _Handler(current)
    try:
        signal.signal(signal.SIGTERM, handler)
    except ValueError:  # This is not the main interpreter.
        return None
    return handler


def _forget_workers() -> None:
    """Give SIGTERM back in a forked process, which has no worker or registration. `Process.terminate` expects that."""
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _Handler):
        handler.restore()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_workers)


@contextmanager
def on_sigterm(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` if SIGTERM arrives during the `with` block. This has an effect only on the main thread."""
    handler = _install_handler()
    if handler is None:
        yield
        return

    handler.stops.append(stop)
    try:
        yield
    finally:
        handler.stops.remove(stop)
        if not handler.is_needed:
            handler.restore()


def before_sigterm(cleanup: Cleanup) -> Callable[[], None] | None:
    """Run a cleanup when SIGTERM arrives. Return a function with which any thread withdraws it.

    Return None, and do nothing, if the signal cannot be handled here.
    """
    handler = _install_handler()
    if handler is None:
        return None
    handler.cleanups.append(cleanup)

    def withdraw() -> None:
        # The handler stays, because only the main thread could remove it. It forwards every signal.
        with suppress(ValueError):
            handler.cleanups.remove(cleanup)

    return withdraw
