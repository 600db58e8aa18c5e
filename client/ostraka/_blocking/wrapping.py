"""The base class of the blocking classes, each of which wraps its asyncio counterpart."""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Self, cast

from ostraka._blocking.loop.link import LoopBlocked
from ostraka._blocking.loop.portal import Portal
from ostraka._blocking.loop.thread import threads


class Wrapper[Inner]:
    """Wraps an asyncio object, and blocks the calling thread while its methods run."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        """Wrap an asyncio object for synchronous use.

        Applications use `Client.lock`, `Client.lease`, `Client.election` or `Client.transaction` instead.
        """
        self._portal = portal
        self._inner = inner

    def _here(self) -> Self:
        """Return the object that serves the calls of the current thread."""
        return self

    def _call[Result](self, start: Callable[[Inner], Coroutine[Any, Any, Result]], *, is_short: bool = False) -> Result:
        """Run the coroutine that `start` creates from the asyncio object. `is_short` is explained in `Portal`."""
        try:
            return self._portal.run(start(self._inner), is_short=is_short)
        except LoopBlocked:
            if not threads.is_any_current():  # The call has run, and a callback has raised the exception.
                raise

        # The caller is a finalizer on the loop thread, which cannot wait for its own loop.
        here = self._here()
        return here._portal.complete(start(here._inner))

    def _call_soon(self, function: Callable[[], None]) -> None:
        """Call a function on the loop thread after the calls that were already submitted, without waiting for it."""

        async def call() -> None:
            function()

        self._portal.start(call())


class Once[Result]:
    """Releases a lock or lease exactly once, even if an interrupted thread submits the release a second time."""

    def __init__(self, release: Callable[..., Coroutine[Any, Any, Result]], *arguments: object) -> None:
        self._pending: Callable[[], Coroutine[Any, Any, Result]] | None = functools.partial(release, *arguments)

    async def run(self) -> Result:
        """Release the lock or lease. A second call returns None, for which no thread waits."""
        release = self._pending
        if release is None:
            return cast(Result, None)
        self._pending = None
        return await release()


def unwrapped(wrapper: object) -> Any:
    """Return the asyncio object inside a blocking one. Any other object is returned unchanged."""
    return getattr(wrapper, "_inner", wrapper)
