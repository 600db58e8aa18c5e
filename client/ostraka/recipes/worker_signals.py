"""Stops the workers of this process on SIGTERM. They share one signal handler, because they can end in any order."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

from ostraka._shared.init_process import exit_now


class _Handler:
    """The handler of SIGTERM while at least one worker runs."""

    def __init__(self) -> None:
        self.stops: list[Callable[[], object]] = []
        self.previous: Any = signal.SIG_DFL

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for stop in self.stops.copy():
            stop()

        if self.previous not in (signal.SIG_DFL, exit_now):
            self.previous(number, frame)
        elif not self.stops:  # The application has saved this handler, and restored it after the last worker ended.
            signal.signal(number, self.previous)
            signal.raise_signal(number)

    def install(self) -> bool:
        """Take over SIGTERM, unless it is ignored or this is not the main thread. Return whether that succeeded."""
        current = signal.getsignal(signal.SIGTERM)
        if current in (signal.SIG_IGN, None) or threading.current_thread() is not threading.main_thread():
            return False

        if current is not self and not self.stops:
            self.previous = current
            try:
                signal.signal(signal.SIGTERM, self)
            except ValueError:  # This is not the main interpreter, or the caller only appears to be the main thread.
                return False
        return True

    def restore(self) -> None:
        """Give SIGTERM back if no worker is left, unless the application has installed another handler."""
        is_installed = signal.getsignal(signal.SIGTERM) is self
        if is_installed and not self.stops:
            signal.signal(signal.SIGTERM, self.previous)

    def forget_workers(self) -> None:
        """Let SIGTERM end a process that a job's handler has forked, as `Process.terminate` expects."""
        self.stops = []
        self.restore()


_handler: Final = _Handler()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_handler.forget_workers)


@contextmanager
def on_sigterm(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` if SIGTERM arrives during the `with` block. This has an effect only on the main thread."""
    if not _handler.install():
        yield
        return

    stops = _handler.stops  # A forked process gets a new list.
    try:
        stops.append(stop)
        yield
    finally:
        stops.remove(stop)
        _handler.restore()
