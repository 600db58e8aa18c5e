"""Keeps the application's logging handlers off the background event loop.

A handler holds a lock while it runs. If its thread made a blocking call meanwhile, from the handler itself or from a
signal handler, and the loop then logged a message, each would wait for the other. The loop therefore passes its records
to another thread, or to a greenlet of the main thread if the application uses gevent (`_util/main_hub.py`).

The `logging` module also has one global lock, which the interrupted code may hold. The loop never takes it: the loggers
are looked up in advance, and their levels are checked without the cache that this lock protects.
"""

import _queue
import _thread
import contextvars
import logging
import sys
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from ostraka._blocking.waiting import new_lock
from ostraka._util import main_hub, process, thread_signals

LOGGERS: Final = "ostraka", "asyncio", "hpack.hpack", "hpack.table"
"""The loggers that the code on the background event loop uses."""
RECORDS_MAX: Final = 10_000
"""The number of records that can wait for the handlers. Further ones are dropped."""
FLUSH_S_MAX: Final = 1.0
"""The maximum wait for the remaining records. A handler may itself be waiting for the loop to end."""


Handling = Callable[[], None]
"""Passes one log record to its handlers."""

_loggers: Final = [logging.getLogger(name) for name in LOGGERS]
_local: Final = process.original(_thread, "_local")()
"""Thread-local storage whose attribute `receive` is set while the thread's records are diverted."""


@contextmanager
def diverted(receive: Callable[[Handling], object]) -> Iterator[None]:
    """Within a `with` block, pass the current thread's log records to `receive` instead of their handlers."""
    for logger in _loggers:
        if _divert not in logger.filters:
            vars(logger)["isEnabledFor"] = partial(_is_enabled, logger)
            logger.filters.insert(0, _divert)
    before = getattr(_local, "receive", None)
    try:
        _local.receive = receive
        yield
    finally:
        _local.receive = before


@contextmanager
def relayed() -> Iterator[None]:
    """Within a `with` block, handle the current thread's log records on another thread, in their order."""
    records: _queue.SimpleQueue[Handling | None] = _queue.SimpleQueue()  # A finalizer can re-enter its methods.
    running = new_lock()  # The first record starts the other thread, and this lock is held until that thread ends.

    def receive(handle: Handling) -> None:
        if _greenlet_relay.take(handle):
            return

        if records.qsize() < RECORDS_MAX:
            records.put(handle)
        if running.acquire(blocking=False):
            try:
                process.start_thread(handle_all)
            except RuntimeError:  # No thread can be started now. The next record tries again.
                running.release()

    def handle_all() -> None:
        for handle in iter(records.get, None):
            thread_signals.call_unblocked(handle)
        running.release()

    try:
        with diverted(receive):
            yield
    finally:
        records.put(None)  # This ends the other thread after the remaining records.
        running.acquire(timeout=FLUSH_S_MAX)


def flush() -> None:
    """Wait briefly for the records that were passed to gevent's hub, which does not run after the program has ended."""
    _greenlet_relay.flush()


class _GreenletRelay:
    """Handles records in their order, in a greenlet that ends with the last one so that `gevent.wait()` can return."""

    def __init__(self) -> None:
        self._records = deque[Handling]()
        self._greenlet: Any = None
        """The greenlet that is handling records. Only the main thread uses this attribute."""
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        process.retain(self._records)
        self._records = deque()
        self._greenlet = None

    def take(self, handle: Handling) -> bool:
        """Accept a record on any thread. Return False if the application has no hub."""
        if not main_hub.exists():
            return False
        if len(self._records) < RECORDS_MAX:
            self._records.append(handle)
            main_hub.spawn(self._handle_all)
        return True

    def flush(self) -> None:
        if not main_hub.is_here():
            return
        gevent = sys.modules["gevent"]
        if gevent.getcurrent() in (gevent.get_hub(), self._greenlet):  # Neither can wait for the handlers.
            return

        with gevent.Timeout(FLUSH_S_MAX, False):
            while self._records or self._greenlet is not None:
                handling = gevent.spawn(self._handle_all) if self._greenlet is None else self._greenlet
                handling.join()

    def _handle_all(self) -> None:
        if self._greenlet is not None:  # It is waiting in a handler, and takes the new records afterwards.
            return
        self._greenlet = sys.modules["gevent"].getcurrent()
        try:
            while self._records:
                handle = self._records.popleft()
                handle()
        finally:
            self._greenlet = None


_greenlet_relay: Final = _GreenletRelay()


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    """Replace `Logger.isEnabledFor`, whose cache needs the global lock, on the threads whose records are diverted."""
    if getattr(_local, "receive", None) is None:
        return type(logger).isEnabledFor(logger, level)
    return not logger.disabled and level > logger.manager.disable and level >= logger.getEffectiveLevel()


def _divert(record: logging.LogRecord) -> bool:
    """Act as a logging filter: divert the record if this thread requires that, and otherwise let it pass."""
    receive = getattr(_local, "receive", None)
    if receive is None:
        return True
    receive(partial(contextvars.copy_context().run, _handle, record))
    return False


def _handle(record: logging.LogRecord) -> None:
    try:
        logging.getLogger(record.name).handle(record)
    except Exception:  # The later records must still be handled.
        traceback.print_exc()
