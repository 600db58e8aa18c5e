"""Lets concurrent requests for a snapshot of the same keys share one search, as the watches of many processes do.

Rule 1. A request joins a search that has not begun yet, so that its snapshot is still fresh.
Rule 2. A request that only needs certain revisions also joins a search that has begun or ended, if that includes them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.v1.snapshot_pb2 import CutResponse

WAIT_S_MAX: Final = 0.05
"""The time for which a search waits for the previous one, while it collects further requests."""

KEPT_S: Final = 1.0
"""The time for which the result of a search stays available under rule 2."""

type Revisions = Mapping[int, int]
"""Revisions by the index of their shard."""
_NONE: Final[Revisions] = frozendict()

States = Sequence[CutResponse]
_Outcome = asyncio.Future[States | None]
"""The result of a search, or None if it has failed or its request was withdrawn."""


class _Search(NamedTuple):
    outcome: _Outcome
    included: dict[int, int]
    """The revisions that the result is known to include."""


class SharedSearches:
    """The searches of one node, by the keys and the time that they ask for."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._running: dict[Hashable, _Outcome] = {}
        self._waiting: dict[Hashable, _Outcome] = {}
        self._latest: dict[Hashable, _Search] = {}
        """The searches that are available under rule 2."""

    async def run(self, key: Hashable, search: Callable[[], Awaitable[States]], needed: Revisions = _NONE) -> States:
        """Return the result of `search` or of an equal one, which nobody may change. It is fresh without `needed`."""
        latest = self._latest.get(key) if needed else None
        is_sufficient = latest and all(latest.included.get(index, 0) >= wanted for index, wanted in needed.items())
        if latest and is_sufficient and (shared := await asyncio.shield(latest.outcome)):
            return shared

        waiting = self._waiting.get(key)
        if waiting is not None:
            return await asyncio.shield(waiting) or await search()

        outcome: _Outcome = asyncio.get_running_loop().create_future()
        own = _Search(outcome, dict(needed))
        states = None
        try:
            await self._wait_for_previous(key, outcome)
            self._running[key] = outcome
            if needed:
                self._latest[key] = own
            states = await search()
            own.included.update(enumerate(state.revision for state in states))
            return states
        finally:
            outcome.set_result(states)
            if self._running.get(key) is outcome:
                del self._running[key]
            if needed:
                self._clock.call_at(self._clock.now() + KEPT_S, partial(self._forget, key, outcome))

    def _forget(self, key: Hashable, outcome: _Outcome) -> None:
        if key in self._latest and self._latest[key].outcome is outcome:
            del self._latest[key]

    async def _wait_for_previous(self, key: Hashable, outcome: _Outcome) -> None:
        previous = self._running.get(key)
        if previous is None:
            return
        self._waiting[key] = outcome
        try:
            await within(self._clock, self._clock.now() + WAIT_S_MAX, asyncio.shield(previous))
        finally:
            del self._waiting[key]
