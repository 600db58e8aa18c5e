"""Keeps a test's changes to locks, queues, caches and other objects of a client from reaching the next test.

Copying the objects' attributes before each test would need no announcements, but would also revert the work of a
fixture's threads.
"""

import asyncio
import threading
import traceback
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from ostraka._aio.cache.mirror import mirrors
from ostraka._aio.watches.watch import BaseSubscription
from ostraka._core import announcements
from ostraka._core.calls.caller import ClusterCaller
from ostraka.errors import OstrakaError, Retryable
from ostraka.testing._errors import ClusterError

TIMEOUT_S: Final = 30.0
"""The time for which a cache may catch up. An event loop of the application gets twice that time to respond."""


class _Change(NamedTuple):
    """The arguments of one announcement. The subject is referenced weakly, because dropping an object has effects."""

    subject: weakref.ref[Any]
    undo: Callable[[Any], object]
    caller: ClusterCaller | None


_recordings: Final[list[list[_Change]]] = []
"""The changes of each test or teardown that is running. The last list receives the new ones."""


@contextmanager
def undoing_changes(endpoints: Collection[str]) -> Iterator[None]:
    """Undo the changes that objects announce during the block, in reverse order. `endpoints` are the test cluster's."""
    _recordings.append([])
    announcements.observers.append(_record)
    try:
        yield
    finally:
        announcements.observers.pop()
        for change in reversed(_recordings.pop()):
            _undo(change, endpoints)


def _record(subject: object, undo: Callable[[Any], object], caller: ClusterCaller | None) -> None:
    """Record an announced change, unless it is the start of a subscription that must outlive the test."""
    if isinstance(subject, BaseSubscription):
        # Another thread may belong to a fixture, and a module that a test imports is not imported again.
        belongs_to_test = threading.current_thread() is threading.main_thread() and not _is_importing()
        if not belongs_to_test:
            return

    # Another thread may end the test and empty the list at any time. Unlike an index, a slice cannot fail then.
    for changes in _recordings[-1:]:
        changes.append(_Change(weakref.ref(subject), undo, caller))


def _is_importing() -> bool:
    """Return whether the import of a module is running the caller."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    return any(frame.f_globals.get("__name__") == "importlib._bootstrap" for frame in frames)


def _undo(change: _Change, endpoints: Collection[str]) -> None:
    """Undo a change, unless its object no longer exists or its client uses another cluster."""
    subject = change.subject()
    if subject is None:
        return

    if change.caller is None:
        change.undo(subject)
    elif _uses(change.caller, endpoints):
        has_run = _run_on_loop(change.caller, partial(_call, change.undo, subject))
        if not has_run:  # The loop is this thread's own, or cannot run now, so nothing else is changing the object.
            change.undo(subject)


def sync_caches(endpoints: Collection[str]) -> None:
    """Wait until the running caches of a cluster have seen its reset. Raises ClusterError."""
    for reference in mirrors.copy():
        mirror = reference()
        if mirror is None or mirror.is_closed or mirror.is_superseded or not mirror.has_started:
            continue

        caller = mirror.caller
        if not _uses(caller, endpoints):
            continue

        try:
            _run_on_loop(caller, partial(mirror.sync, TIMEOUT_S))
        except Retryable as error:
            raise ClusterError(f"{mirror.name} may still have the keys of an earlier test: {error}") from None
        except OstrakaError:
            pass  # The cache was closed meanwhile, or its reads raise the same error.


def _uses(caller: ClusterCaller, endpoints: Collection[str]) -> bool:
    return any(seed in endpoints for seed in caller.router.nodes.seeds)


async def _call(function: Callable[[Any], object], argument: object) -> None:
    function(argument)


def _run_on_loop(caller: ClusterCaller, work: Callable[[], Coroutine[Any, Any, None]]) -> bool:
    """Run a coroutine function on a client's event loop. Return False if this thread cannot wait for that loop."""
    loop = caller.loop
    current = None
    with suppress(RuntimeError):
        current = asyncio.get_running_loop()
    if loop is None or loop is current or loop.is_closed():
        return False

    if loop.is_running():
        running = asyncio.run_coroutine_threadsafe(work(), loop)
        try:  # Unlike `result`, this raises TimeoutError only if the wait itself has timed out.
            running.exception(2 * TIMEOUT_S)
        except TimeoutError:
            raise ClusterError("an event loop of the application is blocked: stop it before the test ends") from None
        running.result()
    elif current is None:
        loop.run_until_complete(work())
    else:  # A thread cannot run a second event loop.
        return False
    return True
