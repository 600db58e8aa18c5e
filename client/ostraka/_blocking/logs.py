"""Keeps the application's logging handlers off the background event loop.

A handler holds a lock while it runs. If its thread made a blocking call meanwhile, from the handler itself or from a
signal handler, and the loop then logged a message, each would wait for the other. The loop therefore passes its records
to another thread.

The `logging` module also has one global lock, which the interrupted code may hold. The loop never takes it: the loggers
are looked up in advance, and their levels are checked without the cache that this lock protects.
"""

from __future__ import annotations

import _queue
import _thread
import contextvars
import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from ostraka._blocking.waiting import new_lock
from ostraka.transport import process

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
    running = new_lock()

    def receive(handle: Handling) -> None:
        if records.qsize() < RECORDS_MAX:
            records.put(handle)
        if running.acquire(blocking=False):
            try:
                process.start_thread(handle_all)
            except RuntimeError:  # No thread can be started now. The next record tries again.
                running.release()

    def handle_all() -> None:
        for handle in iter(records.get, None):
            handle()
        running.release()

    try:
        with diverted(receive):
            yield
    finally:
        records.put(None)
        running.acquire(timeout=FLUSH_S_MAX)


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    if getattr(_local, "receive", None) is None:
        return type(logger).isEnabledFor(logger, level)
    return not logger.disabled and level > logger.manager.disable and level >= logger.getEffectiveLevel()


def _divert(record: logging.LogRecord) -> bool:
    if (receive := getattr(_local, "receive", None)) is not None:
        receive(partial(contextvars.copy_context().run, _handle, record))
    return receive is None


def _handle(record: logging.LogRecord) -> None:
    try:
        logging.getLogger(record.name).handle(record)
    except Exception:  # The later records must still be handled.
        traceback.print_exc()
