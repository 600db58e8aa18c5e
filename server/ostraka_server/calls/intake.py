"""Spreads work that thousands of clients cause at the same time over several iterations of the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

STEPS_MAX: Final = 256
"""The usual limit of an `Intake`. It suits steps that cause about 100 us of work each."""


class Intake:
    """Limits how much of one kind of work starts in each event loop iteration. The excess waits in order.

    The work could otherwise delay the node's heartbeats until the other nodes start an election. Batches are not
    divided, so the last batch of an iteration may exceed the limit. The allowance is renewed only once it is used up,
    so a lone step schedules no callback.
    """

    def __init__(self, steps_max: int = STEPS_MAX) -> None:
        self._steps_max = self._steps_left = steps_max
        self._waiting: deque[tuple[int, asyncio.Future[None] | Callable[[], object]]] = deque()

    async def enter(self, steps: int = 1) -> None:
        """Wait until a batch of `steps` steps fits the limit. Start it without awaiting anything else."""
        if self._steps_left > 0:  # Batches wait only while the allowance is used up.
            self._charge(steps)
        else:
            entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append((steps, entered))
            await entered

    def run(self, step: Callable[[], object]) -> None:
        """Call `step` now if it fits the limit, or else in a later iteration. It must not raise an exception."""
        if self._steps_left > 0:
            self._charge(1)
            step()
        else:
            self._waiting.append((1, step))

    def _charge(self, steps: int) -> None:
        self._steps_left -= steps
        if self._steps_left <= 0:
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._steps_left = self._steps_max
        while self._waiting and self._steps_left > 0:
            steps, waiter = self._waiting.popleft()
            if not isinstance(waiter, asyncio.Future):
                self.run(waiter)
            elif not waiter.done():  # Otherwise its task was cancelled.
                self._charge(steps)
                waiter.set_result(None)
