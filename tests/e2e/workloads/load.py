"""A closed-loop load: each caller waits for a response before its next request, and every call is recorded.

Each group of 10 callers shares 12 keys, so that calls often conflict but the history can still be checked. Every value
is written only once, so a read identifies the write that it observed.
"""

import asyncio
import random
import time
from datetime import UTC, datetime
from types import TracebackType
from typing import Self

from ostraka.aio import Client
from ostraka.checking import Gap, History, Kind, Outcome, longest_gap
from tests.recorded_calls import read, record_call

CALLERS_PER_KEY = 10
KEYS_PER_TEN_CALLERS = 12
VALUE_BYTES = 128
PUTS, GETS, DELETES = 50, 40, 10  # Percentages.
BACKGROUND_PAUSE_S = 0.08
"""The pause for a load that accompanies a scenario. Without it, the load uses all CPU time while the test waits."""
WRITTEN_WITHIN_S = 30.0


class Load:
    """A context manager that runs the callers.

    Any error stops the load and is raised, except those from an unreachable or busy cluster.
    """

    def __init__(self, client: Client, prefix: str, *, callers: int = 100, seed: int = 0, pause_s: float = 0.0) -> None:
        """The keys begin with `prefix` and must be absent. `pause_s` is a caller's average pause between calls."""
        self.now = time.monotonic
        self.history = History(self.now)
        self.errors: list[str] = []
        """One line for each call that failed. It starts with the time, in the format of the nodes' logs."""
        self._client = client
        self._prefix = prefix
        self._callers = callers
        self._seed = seed
        self._pause_s = pause_s
        self._written = 0
        self._is_running = True
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._call(caller)) for caller in range(self._callers)]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for the last response of every caller."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def run(self, seconds: float) -> None:
        """Let the load run for `seconds`."""
        await asyncio.sleep(seconds)

    async def until_written(self, writes: int) -> None:
        """Return once this many further writes have been acknowledged."""
        enough = self._written + writes
        deadline = self.now() + WRITTEN_WITHIN_S
        while self._written < enough:
            assert self.now() < deadline, f"{writes} writes were not acknowledged within {WRITTEN_WITHIN_S:.0f} s"
            await asyncio.sleep(0.02)

    def acknowledged_writes(self) -> int:
        """Return the number of writes acknowledged so far."""
        return self._written

    def unknown(self) -> int:
        """Return the number of writes whose outcome is unknown. Call this after the load has ended."""
        writes = (operation for operation in self.history.operations() if operation.kind is not Kind.GET)
        return sum(write.outcome is Outcome.UNKNOWN for write in writes)

    def gap(self, begin: float, end: float) -> Gap:
        """The longest time within [begin, end] in which no write was acknowledged."""
        return longest_gap(self.history.operations(), begin, end)

    async def read_all(self) -> dict[bytes, bytes | None]:
        """Read every key, and record the reads in the history. Call this after the load has ended."""
        keys = sorted({operation.key for operation in self.history.operations()})
        found = await asyncio.gather(*(read(self._client, self.history, self._callers, key) for key in keys))
        return dict(zip(keys, found, strict=True))

    async def _call(self, caller: int) -> None:
        rng = random.Random(f"{self._seed} {caller}")
        number = 0
        while self._is_running:
            number += 1
            key = self._key(caller, rng)
            kind = rng.choices((Kind.PUT, Kind.GET, Kind.DELETE), (PUTS, GETS, DELETES))[0]
            value = f"{caller}:{number}:".ljust(VALUE_BYTES, ".").encode()

            error = await record_call(self._client, self.history, caller, kind, key, value)
            if error:
                time = datetime.now(UTC).time().isoformat("milliseconds")
                self.errors.append(f"{time} {kind.value}: {error!r}")
            elif kind is not Kind.GET:
                self._written += 1
            if self._pause_s:
                await asyncio.sleep(rng.uniform(0, 2 * self._pause_s))

    def _key(self, caller: int, rng: random.Random) -> bytes:
        return f"{self._prefix}{caller // CALLERS_PER_KEY}/{rng.randrange(KEYS_PER_TEN_CALLERS)}".encode()
