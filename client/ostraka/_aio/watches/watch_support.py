"""The private building blocks of watches: their description, their shared start, and their automatic closing."""

import asyncio
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ostraka._core.state.lifecycle import Watching
from ostraka._util.background import Background, ignore_outcome
from ostraka.v1.watch_pb2 import WatchRequest


@dataclass(frozen=True)
class WatchSpec:
    """Describes the keys and options of a watch or a subscription, and the core that serves it.

    A *core* holds a client's connections on one event loop.
    """

    name: str
    """The description in messages, such as "the watch of all keys"."""
    watching: Watching
    """The part of the core that serves watches."""
    request: WatchRequest
    timeout: float
    current_watching: Callable[[], Watching]
    """Returns the client's `Watching` for the running event loop. This reference also keeps the client alive."""

    @property
    def is_core_replaced(self) -> bool:
        """Whether the client has another core now, after a fork or because the test kit uses another cluster."""
        return self.watching.successor is not None

    def check_open_if_replaced(self) -> None:
        """Raise ClientClosed if the core was replaced, and is closed or belongs to the parent of this process."""
        if self.is_core_replaced:
            self.watching.caller.check_open()

    def check_loop(self) -> None:
        """Raise RuntimeError if the core is still in use, and belongs to another event loop than the caller's."""
        if self.watching.is_on_other_loop and not self.is_core_replaced:
            raise RuntimeError(
                f"{self.name} was started on another event loop: start a new one here, with after=watch.position"
            )

    def request_from_now(self) -> WatchRequest:
        """Return a copy of the request that starts at the cluster's current state."""
        request = WatchRequest()
        request.CopyFrom(self.request)
        request.ClearField("after")
        request.ClearField("after_revision")
        return request


class Startup:
    """Starts a watch once, however many tasks wait for it, and even if they are cancelled."""

    def __init__(self, background: Background) -> None:
        self._background = background
        self._task: asyncio.Task[None] | None = None

    async def run(self, start: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call `start`, unless a call is in progress, and wait until it has ended or `cancel` has stopped it."""
        task = self._task
        if task is None or task.done():
            task = self._background.start(start())
            self._task = task
            task.add_done_callback(self._forget)
            ignore_outcome(task)  # Nothing may be waiting any more when it fails.

        await asyncio.wait((task,))  # Unlike `await task`, this does not cancel the start together with one waiter.
        if not task.cancelled():
            task.result()

    def cancel(self) -> None:
        """Stop the call that is in progress, if there is one."""
        if self._task is not None:
            self._task.cancel()

    def _forget(self, task: asyncio.Task[None]) -> None:
        if self._task is task:
            self._task = None


def close_when_dropped(owner: object, close: Callable[[], None]) -> weakref.finalize[..., Any]:
    """Call the method `close` on the running event loop once `owner` has been garbage collected.

    The method is referenced weakly, because its object may hold an exception whose traceback references `owner`. The
    object stays alive for as long as it has a task to stop.
    """
    loop = asyncio.get_running_loop()
    reference = weakref.WeakMethod(close)

    def schedule() -> None:
        method = reference()
        if method is not None:
            with suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(method)

    finalizer = weakref.finalize(owner, schedule)
    finalizer.atexit = False
    return finalizer
