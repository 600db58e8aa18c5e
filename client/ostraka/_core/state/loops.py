"""Notices that an application's event loop ends, and disposes of the SDK's tasks on a loop that cannot run any more.

asyncio has no callback for the end of a loop. However, `asyncio.run` closes the loop's asynchronous generators after it
has cancelled the remaining tasks, so the `finally` clause of a generator can serve as one. A task could not, because it
would be cancelled with the application's tasks, which may still need the client to release their locks.
"""

import asyncio
import sys
import weakref
from collections.abc import AsyncGenerator, Iterator
from contextlib import suppress
from typing import Any, Final, Protocol

_ATTRIBUTE: Final = "_ostraka_state"
"""The attribute of a loop that holds its `LoopState`. A table of this module would keep the loop alive."""


class LoopUser(Protocol):
    """An object that has state on an event loop."""

    async def leave_loop(self) -> None:
        """Dispose of the state on the running loop, in bounded time."""


class LoopState:
    """The SDK's objects that one event loop owns."""

    def __init__(self) -> None:
        self.users = weakref.WeakSet[LoopUser]()
        """The objects that are notified when the loop shuts down."""
        self.kept: set[object] = set()
        """The objects that must live for as long as the loop does."""
        self._generator: AsyncGenerator[None] | None = None

    def notify_at_shutdown(self, user: LoopUser) -> None:
        """Call `leave_loop` when the loop shuts down its generators. Call this on that loop."""
        self.users.add(user)
        if self._generator is not None:
            return

        self._generator = _notifying(self.users)
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(finalizer=lambda _: None)  # The generator is dropped only together with its loop.
        try:
            with suppress(StopIteration):  # Running the generator up to its `yield` registers it with the loop.
                self._generator.asend(None).send(None)
        finally:
            sys.set_asyncgen_hooks(finalizer=hooks.finalizer)


def state_of(loop: asyncio.AbstractEventLoop) -> LoopState:
    """Return the state of a loop, which is created on first use."""
    state: LoopState = vars(loop).setdefault(_ATTRIBUTE, LoopState())
    return state


def silence_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Keep asyncio from logging an error if the SDK's tasks are garbage collected together with their loop."""
    for task in _own_tasks(loop):
        task._log_destroy_pending = False  # type: ignore[attr-defined]


def discard_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Unwind the SDK's tasks that were pending when a loop was closed."""
    silence_tasks(loop)

    running = asyncio._get_running_loop()
    asyncio._set_running_loop(None)  # Their cleanup code must not start anything on the caller's loop.
    try:
        for task in _own_tasks(loop):
            if (coroutine := task.get_coro()) is not None:
                with suppress(Exception):  # Cleanup code fails where it needs the loop.
                    coroutine.close()
    finally:
        asyncio._set_running_loop(running)


def _own_tasks(loop: asyncio.AbstractEventLoop) -> Iterator[asyncio.Task[Any]]:
    for task in asyncio.all_tasks(loop):
        frame = getattr(task.get_coro(), "cr_frame", None)
        if frame is not None and frame.f_globals.get("__name__", "").startswith("ostraka."):
            yield task


async def _notifying(users: weakref.WeakSet[LoopUser]) -> AsyncGenerator[None]:
    """Stay suspended until the loop closes its generators, and then call `leave_loop` of each user."""
    try:
        yield
    finally:
        # The application's generators are being closed concurrently, and may still release a lock or write a key.
        own = asyncio.current_task()
        assert own is not None
        aclose_type = type(own.get_coro())  # The loop closes each generator in a task like this one.
        others = [task for task in asyncio.all_tasks() if task is not own and type(task.get_coro()) is aclose_type]
        if others:
            await asyncio.wait(others)

        await asyncio.gather(*(user.leave_loop() for user in list(users)))
