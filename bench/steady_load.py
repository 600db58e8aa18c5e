"""An application's steady load: puts at a fixed rate, a held lock, and probes that record their longest wait."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from time import perf_counter

from ostraka.aio import Client
from ostraka.errors import OstrakaError

VALUE_BYTES = 128
LOCK_TIMEOUT_S = 10
GET = "get s"
RENEWAL = "renewal s"
PUT = "put s"
PUT_RATE = "puts per s"
LOCKS_LOST = "locks lost"

_TICK_S = 0.01
_PUTS_IN_FLIGHT_MAX = 10_000
_PROBE_INTERVAL_S = 0.05
_TIMEOUT_S = 600


def key(number: int) -> str:
    """Return one of the keys. Consecutive numbers are scattered evenly over the key space."""
    return f"k/{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def key_range(share: float, start: float = 0.0) -> tuple[str, str]:
    """Return the bounds of a range that has a share of the keys, and follows the share `start`."""
    return f"k/{int(start * 2**64):016x}", f"k/{int((start + share) * 2**64):016x}"


class SteadyLoad:
    """Overwrites random keys of the first `keys`, and measures how long requests wait. Use it through `running`."""

    def __init__(self, keys: int, puts_per_s: int) -> None:
        self._keys = keys
        self._puts_per_s = puts_per_s
        self._began = perf_counter()
        self._longest_s = dict.fromkeys((GET, RENEWAL, PUT), 0.0)
        self._in_flight: dict[asyncio.Task[None], tuple[str, float]] = {}
        self._puts = 0
        self._locks_lost = 0

    @classmethod
    @asynccontextmanager
    async def running(
        cls, endpoints: str, keys: int, puts_per_s: int, lock_timeout_s: float = LOCK_TIMEOUT_S
    ) -> AsyncIterator[SteadyLoad]:
        """Run the load during the block. The probes have their own client, so that they do not queue behind puts."""
        load = cls(keys, puts_per_s)
        async with Client(endpoints, timeout=_TIMEOUT_S) as writer, Client(endpoints, timeout=_TIMEOUT_S) as prober:
            lease = prober.lease(_TIMEOUT_S)
            await lease.grant(renew=False)
            lock = prober.lock(f"lock/{random.getrandbits(64)}", timeout=lock_timeout_s, on_lost=load._on_lost)
            await lock.acquire()

            tasks = [
                asyncio.create_task(load._write(writer)),
                asyncio.create_task(load._probe(GET, lambda: prober.get(key(random.randrange(keys))))),
                asyncio.create_task(load._probe(RENEWAL, lease.renew)),
            ]
            try:
                yield load
            finally:
                tasks += load._in_flight
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    def figures(self) -> dict[str, float]:
        """Return the longest waits, which include unfinished requests, the put rate and the number of lost locks."""
        now = perf_counter()
        longest_s = dict(self._longest_s)
        for kind, began in self._in_flight.values():
            longest_s[kind] = max(longest_s[kind], now - began)
        return {**longest_s, PUT_RATE: self._puts / (now - self._began), LOCKS_LOST: self._locks_lost}

    def _on_lost(self, *_: object) -> None:
        self._locks_lost += 1

    async def _write(self, client: Client) -> None:
        self._began = perf_counter()
        sent = 0
        while True:
            due = int((perf_counter() - self._began) * self._puts_per_s)
            for _ in range(min(due - sent, _PUTS_IN_FLIGHT_MAX - len(self._in_flight))):
                self._start(PUT, lambda: client.put(key(random.randrange(self._keys)), random.randbytes(VALUE_BYTES)))
            sent = due
            await asyncio.sleep(_TICK_S)

    async def _probe(self, kind: str, request: Callable[[], Awaitable[object]]) -> None:
        while True:
            await self._start(kind, request)
            await asyncio.sleep(_PROBE_INTERVAL_S)

    def _start(self, kind: str, request: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        began = perf_counter()

        async def repeat_until_success() -> None:
            while True:
                with suppress(OstrakaError):
                    await request()
                    break
                await asyncio.sleep(_PROBE_INTERVAL_S)
            self._longest_s[kind] = max(self._longest_s[kind], perf_counter() - began)
            self._puts += kind == PUT

        task = asyncio.create_task(repeat_until_success())
        self._in_flight[task] = kind, began
        task.add_done_callback(self._in_flight.pop)
        return task
