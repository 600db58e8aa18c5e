"""A runner whose background work takes virtual time."""

import asyncio
from collections.abc import Callable


class SlowRunner:
    """Runs work once the gate is open. Like a thread, it continues even if its caller is cancelled."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.gate.set()
        self.in_flight = 0

    async def run[T](self, work: Callable[[], T]) -> T:
        return await asyncio.shield(asyncio.create_task(self._work(work)))

    async def _work[T](self, work: Callable[[], T]) -> T:
        self.in_flight += 1
        await self.gate.wait()
        self.in_flight -= 1
        return work()

    def close(self) -> None: ...
