"""Stops the workers of this process on SIGTERM.

Workers that run at the same time share one signal handler, because they can end in any order. Ctrl-C needs no
handler: it interrupts `Queue.run` like any other call, which releases the running jobs.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from ostraka._shared.init_process import exit_now


class _Handler:
    """A handler of SIGTERM that stops workers, and then calls the handler that it has replaced.

    A web server that runs a worker as a task therefore still gets its signal.

    The handler is never installed again after its last worker has ended. The application may have installed a
    handler that calls it, and the two would then call each other.
    """

    def __init__(self, previous: Any) -> None:
        self.stops: list[Callable[[], object]] = []
        self._previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for stop in self.stops.copy():
            stop()

        would_end_process = self._previous in (signal.SIG_DFL, exit_now)
        if not would_end_process:
            self._previous(number, frame)
        elif not self.stops:
            # The application has put this handler back after the workers ended, so the signal must end the process.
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
    """Let SIGTERM end a process that a job's handler has forked, as `Process.terminate` expects."""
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
        if not handler.stops:
            handler.restore()
