"""Lets concurrent requests for a snapshot of the same keys share one search, as the caches of many processes do.

A request joins only a search that has not begun yet, so its snapshot is still fresh.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Final

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.v1.snapshot_pb2 import CutResponse

WAIT_S_MAX: Final = 0.05
"""The time for which a search waits for the previous one, while it collects further requests."""

States = Sequence[CutResponse]
_Outcome = asyncio.Future[States | None]
"""The result of a search, or None if it has failed or its request was withdrawn."""


class SharedSearches:
    """The searches of one node, by the keys and the time that they ask for."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._running: dict[Hashable, _Outcome] = {}
        self._waiting: dict[Hashable, _Outcome] = {}

    async def run(self, key: Hashable, search: Callable[[], Awaitable[States]]) -> States:
        """Return the result of `search`, or of an equal search that begins after this call. Nobody may change it."""
        waiting = self._waiting.get(key)
        if waiting is not None:
            return await asyncio.shield(waiting) or await search()

        outcome: _Outcome = asyncio.get_running_loop().create_future()
        states = None
        try:
            await self._wait_for_previous(key, outcome)
            self._running[key] = outcome
            states = await search()
            return states
        finally:
            outcome.set_result(states)
            if self._running.get(key) is outcome:
                del self._running[key]

    async def _wait_for_previous(self, key: Hashable, outcome: _Outcome) -> None:
        previous = self._running.get(key)
        if previous is None:
            return
        self._waiting[key] = outcome
        try:
            await within(self._clock, self._clock.now() + WAIT_S_MAX, asyncio.shield(previous))
        finally:
            del self._waiting[key]
