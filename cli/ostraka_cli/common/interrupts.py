"""Makes Ctrl-C stop a command cleanly, even if the signal arrives more than once.

The `timeout` program sends its signal twice, and so do impatient users. A second KeyboardInterrupt could be raised
anywhere. Inside a gRPC callback it is lost and the process hangs; during interpreter shutdown it prints a traceback.
"""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import FrameType


@contextmanager
def interrupted_once() -> Iterator[None]:
    """Let the first SIGINT cancel the current `asyncio.run` task as usual, and ignore all later ones."""
    previous = signal.getsignal(signal.SIGINT)
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        # There is no Python handler to wrap, or this thread is not allowed to install one.
        yield
        return

    def first(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        previous(number, frame)

    signal.signal(signal.SIGINT, first)
    try:
        yield
    finally:
        # After an interrupt, SIGINT stays ignored, so that it cannot disturb the interpreter's shutdown.
        if signal.getsignal(signal.SIGINT) is first:
            signal.signal(signal.SIGINT, previous)


async def in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a daemon thread, so that the process can exit even if `work` is blocked on an open pipe."""
    done: Future[T] = Future()
    # A running future cannot be cancelled, so the thread can still set its result if the caller is cancelled.
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(work())
        except BaseException as error:
            done.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(done)
