"""Makes Ctrl-C stop a command cleanly, even if the signal arrives more than once.

The `timeout` program sends its signal twice, and so do impatient users. A second KeyboardInterrupt could be raised
anywhere. Inside a gRPC callback it is lost and the process hangs; during interpreter shutdown it prints a traceback.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def interrupted_once() -> Iterator[None]:
    """Let the first SIGINT cancel the current `asyncio.run` task as usual, and ignore all later ones."""
    previous = signal.getsignal(signal.SIGINT)
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def first(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        previous(number, frame)

    signal.signal(signal.SIGINT, first)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is first:
            signal.signal(signal.SIGINT, previous)
