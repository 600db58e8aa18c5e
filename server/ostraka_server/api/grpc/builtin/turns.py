"""Limits the input that a port processes in one iteration of the event loop, so that heartbeats are never late."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Final, Protocol

ITERATION_COST_MAX: Final = 1024
"""The cost of the input that all connections together may have in one iteration. `http2/protocol.py` defines costs."""

TURN_COST_MAX: Final = 256
"""The same limit for one turn of one connection."""

MESSAGE_COST: Final = 2
"""The cost of a request on a stream, apart from its frames."""


class Input(Protocol):
    """Something that has input to process."""

    def take_turn(self, budget: int) -> int:
        """Process input, and return its cost. A cost of at least `budget` means that more may remain."""


class Turns:
    """Gives turns in the order of arrival.

    The allowance is renewed only when it is used up or someone waits, so a lone request schedules no callback.
    """

    def __init__(self) -> None:
        self._allowance = ITERATION_COST_MAX
        self._waiting: dict[Input, None] = {}
        self._is_renewing = False

    @property
    def backlog(self) -> int:
        """The number of connections and tasks that wait for a turn."""
        return len(self._waiting)

    def request(self, source: Input) -> None:
        """Give `source` a turn now if possible, and further turns in later iterations until it has finished."""
        if self._allowance <= 0 or source in self._waiting:
            self._waiting[source] = None
            return
        if (cost := source.take_turn(TURN_COST_MAX)) >= TURN_COST_MAX:
            self._waiting[source] = None
        self._charge(cost)

    async def share(self, cost: int = MESSAGE_COST) -> None:
        """Wait until the current task may do work of this cost, which must be below `TURN_COST_MAX`."""
        if self._allowance > 0:
            self._charge(cost)
        else:
            self._waiting[turn := _TaskTurn(cost)] = None
            await turn.future

    def _charge(self, cost: int) -> None:
        self._allowance -= cost or 1
        if (self._waiting or self._allowance <= 0) and not self._is_renewing:
            self._is_renewing = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._allowance, self._is_renewing = ITERATION_COST_MAX, False
        for source in list(islice(self._waiting, ITERATION_COST_MAX)):
            if self._allowance > 0:
                del self._waiting[source]
                self.request(source)


class _TaskTurn:
    def __init__(self, cost: int) -> None:
        self._cost = cost
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def take_turn(self, budget: int) -> int:
        if not self.future.done():
            self.future.set_result(None)
        return self._cost
