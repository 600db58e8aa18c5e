"""Spreads work that thousands of clients cause at the same time over several iterations of the event loop."""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

COST_MAX: Final = 256
"""The usual budget. It suits a unit of cost that stands for about 100 us of work."""

TURN_COST_MAX: Final = 256
"""The cost of one turn of a `Divisible`."""


class Divisible(Protocol):
    """Work that can stop anywhere, and whose cost is known only afterwards, such as the input of a connection."""

    def take_turn(self, budget: int) -> int:
        """Do some work, and return its cost. A cost of at least `budget` means that more may remain."""


class IterationBudget:
    """Limits how much of one kind of work starts in each event loop iteration. The excess waits in order.

    The work could otherwise delay the node's heartbeats until the other nodes start an election. The last piece of an
    iteration may exceed the budget. The budget is renewed only if it is used up or work waits, so a lone request
    schedules no callback.
    """

    def __init__(self, cost_max: int = COST_MAX) -> None:
        self._cost_max = cost_max
        self._cost_left = cost_max
        self._waiting = deque[Callable[[], None]]()
        self._unfinished = set[Divisible]()
        """The work whose next turn is in `_waiting`."""
        self._is_renewal_scheduled = False

    @property
    def backlog(self) -> int:
        """The number of tasks, callbacks and turns that wait for a later iteration."""
        return len(self._waiting)

    async def enter(self, cost: int = 1) -> None:
        """Wait until the current task may do work of this cost. Start it without awaiting anything else."""
        if self._cost_left > 0:
            self._charge(cost)
        else:
            entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(partial(self._resume_task, entered, cost))
            await entered

    def run(self, step: Callable[[], object]) -> None:
        """Call `step` at a cost of 1, now or in a later iteration. It must not raise an exception."""
        if self._cost_left > 0:
            self._charge(1)
            step()
        else:
            self._waiting.append(partial(self.run, step))

    def run_in_turns(self, work: Divisible) -> None:
        """Give `work` a turn now if possible, and at most one in each later iteration until it has finished."""
        if work in self._unfinished:
            return

        if self._cost_left > 0:
            cost = work.take_turn(TURN_COST_MAX)
            self._charge(cost or 1)  # Even a turn without work takes time.
            # The turn itself may have requested the next one.
            if cost < TURN_COST_MAX or work in self._unfinished:
                return

        self._unfinished.add(work)
        self._waiting.append(partial(self._resume_turns, work))
        self._schedule_renewal()

    def _resume_task(self, entered: asyncio.Future[None], cost: int) -> None:
        if not entered.cancelled():
            self._charge(cost)
            entered.set_result(None)

    def _resume_turns(self, work: Divisible) -> None:
        self._unfinished.remove(work)
        self.run_in_turns(work)

    def _charge(self, cost: int) -> None:
        self._cost_left -= cost
        if self._cost_left <= 0:
            self._schedule_renewal()

    def _schedule_renewal(self) -> None:
        if not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._cost_left = self._cost_max
        self._is_renewal_scheduled = False

        # Work that queues again during this loop waits for the next iteration.
        for _ in range(len(self._waiting)):
            if self._cost_left <= 0:
                return
            resume = self._waiting.popleft()
            resume()
