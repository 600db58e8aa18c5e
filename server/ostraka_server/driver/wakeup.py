"""Wakes one waiting task when something happens, or when it is time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from ostraka.clock import Clock, Timer


class Bell:
    """For one task."""

    def __init__(self, clock: Clock, on_time: Callable[[], None]) -> None:
        """`on_time` is called when it is time; it has to ring."""
        self._clock = clock
        self._on_time = on_time
        self._has_rung = False
        self._waiter: asyncio.Future[None] | None = None
        self._timer: Timer | None = None
        self._timer_at = inf

    def ring(self) -> None:
        """Something has happened."""
        self._has_rung = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, until: float) -> None:
        """Return once it rings, and at that time at the latest. It may return early: a timer that comes too early is
        cheaper than arming one every time."""
        if until < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = until
            self._timer = self._clock.call_at(until, self._on_timer)
        if not self._has_rung:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        self._has_rung = False

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = inf
        self._on_time()
