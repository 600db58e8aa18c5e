"""Fake clients for the load generator."""

from __future__ import annotations

from collections.abc import AsyncIterator

from ostraka.clock import Clock


class SlowTarget:
    """A client whose calls take `call_s`, except that none completes during `stall`. It records the calls."""

    def __init__(self, clock: Clock, call_s: float, stall: tuple[float, float] = (0.0, 0.0)) -> None:
        self.calls: list[str] = []
        self._clock = clock
        self._call_s = call_s
        self._stall = stall

    async def put(self, key: str, value: bytes, /) -> None:
        await self._respond(f"put {key} {len(value)}")

    async def get(self, key: str, /) -> None:
        await self._respond(f"get {key}")

    async def delete(self, key: str, /) -> None:
        await self._respond(f"delete {key}")

    async def range(self, start: str, /, *, limit: int) -> AsyncIterator[int]:
        for number in range(limit):
            yield number
        await self._respond(f"range {start} {limit}")

    async def _respond(self, call: str) -> None:
        self.calls.append(call)
        done_at = self._clock.now() + self._call_s
        begin, end = self._stall
        if begin <= done_at < end:
            done_at = end
        await self._clock.sleep(done_at - self._clock.now())
