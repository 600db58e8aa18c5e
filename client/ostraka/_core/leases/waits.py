"""The time limit of a wait for a lock or a leader, and its cancellation from another thread."""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ostraka._protocol.codec import Duration, seconds_of
from ostraka._util.clock import Interrupt, interruptible
from ostraka.errors import WaitCancelled


def limit_of(timeout: Duration | None, name: str) -> float:
    """Return the time limit that was passed as the argument `name` in seconds, or infinity for None."""
    seconds = math.inf if timeout is None else seconds_of(timeout)
    if not hasattr(seconds, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta; got {seconds!r:.100}")
    if math.isnan(seconds):
        raise ValueError(f"{name} must be a number of seconds; got nan")
    return seconds


class CancellableWaits:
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
