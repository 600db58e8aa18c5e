"""Ends a wait early: at a deadline, on an event such as the loss of a lease, or when another thread cancels it."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from ostraka._codec import Duration, seconds_of
from ostraka.clock import Clock
from ostraka.errors import WaitCancelled


def limit_of(timeout: Duration | None, name: str) -> float:
    """Return the time limit that was passed as the argument `name` in seconds, or infinity for None."""
    seconds = math.inf if timeout is None else seconds_of(timeout)
    if not hasattr(seconds, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta; got {seconds!r:.100}")
    if math.isnan(seconds):
        raise ValueError(f"{name} must be a number of seconds; got nan")
    return seconds


class Interrupt:
    """Ends one `interruptible` block."""

    def __init__(self, scope: asyncio.Timeout) -> None:
        self._scope = scope
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self.is_armed = True

    @property
    def has_fired(self) -> bool:
        """Whether the block was interrupted."""
        return self._scope.expired()

    def fire(self) -> None:
        """Interrupt the block if it is still running. Call this on the block's event loop."""
        if self.is_armed:
            self.is_armed = False
            self._scope.reschedule(-math.inf)

    def fire_threadsafe(self) -> None:
        """Call `fire` from any thread or signal handler, unless the block belongs to the parent of this process."""
        if self._pid == os.getpid():
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self.fire)


@asynccontextmanager
async def interruptible(clock: Clock | None = None, deadline: float = math.inf) -> AsyncIterator[Interrupt]:
    """Run a block that ends without an exception when its `Interrupt` fires, or when `clock` reaches `deadline`."""
    scope = asyncio.timeout(None)  # noqa: TID251  # It has no deadline of its own.
    interrupt = Interrupt(scope)
    timer = None if clock is None or deadline == math.inf else clock.call_at(deadline, interrupt.fire)
    try:
        async with scope:
            yield interrupt
    except TimeoutError:
        if not interrupt.has_fired:
            raise
    finally:
        interrupt.is_armed = False
        if timer is not None:
            timer.cancel()


class Waits:
    """The waits in progress that one object's `cancel` method ends. It is true while there are any."""

    def __init__(self) -> None:
        self.cancellations = 0
        """The number of calls of `cancel` so far."""
        self._interrupts: dict[Interrupt, None] = {}

    def __bool__(self) -> bool:
        return bool(self._interrupts)

    def cancel(self) -> None:
        """Make the waits in progress raise WaitCancelled. Any thread can call this."""
        self.cancellations += 1
        for interrupt in self._interrupts.copy():
            interrupt.fire_threadsafe()

    @asynccontextmanager
    async def cancellable(self, kind: str, name: str) -> AsyncIterator[None]:
        """Run a block that raises WaitCancelled if `cancel` interrupts it. The arguments describe what it waits for."""
        async with interruptible() as interrupt:
            self._interrupts[interrupt] = None
            try:
                yield
            finally:
                del self._interrupts[interrupt]
        if interrupt.has_fired:
            raise WaitCancelled(f"cancel() ended the wait for {kind} {name!r}", lock_name=name)
