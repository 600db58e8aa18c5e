"""The write-behind: what a machine applied moves to its store, many entries in one transaction.

The log makes a write durable, the store is a checkpoint: so nothing waits for a flush but a machine whose lag has
reached its bound. A failed write stops the node; what it held is replayed from the log. One that meets damage costs the
replica its store only.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol

from ostraka.clock import Clock
from ostraka_server.disk.store import DamagedStore
from ostraka_server.metrics.histogram import seconds
from ostraka_server.runner import Runner
from ostraka_server.shard.applier import Applier
from ostraka_server.values import Delta


class Checkpoint(Protocol):
    """Where a machine's changes go."""

    def write(self, delta: Delta) -> None:
        """One transaction; blocking, in a thread of its own. Raises on any failure, having changed nothing."""

    def checkpoint(self) -> int | None:
        """Make what was written durable; the applied slot that is so now, None where it cannot be told. Blocking."""

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        """Remove so many blocks of rows that ended by then; whether there are more. Blocking."""

    def delete_outside(self, start: bytes, end: bytes, rows_max: int) -> bool:
        """Remove so many rows whose keys are not in [start, end); whether there are more. Blocking."""

    def trim(self, pages_max: int) -> bool:
        """Take one step of returning unused space to the file system; return whether another should follow. Blocks."""

    @property
    def has_slack(self) -> bool:
        """Whether `trim` has space to return."""

    @property
    def rows(self) -> int:
        """Present ones that are there."""

    @property
    def past_rows(self) -> int:
        """Rows of the past that are there."""

    @property
    def level(self) -> int:
        """The shard's feature level, as it was written last."""


class Held(Protocol):
    """How much a log holds of a group."""

    @property
    def entries(self) -> int: ...
    @property
    def bytes(self) -> int: ...


class HoldingLog(Protocol):
    """The acceptor log, as far as it can be asked at any time, also while it is being flushed."""

    def held(self, group: int) -> Held: ...
    def base(self, group: int) -> int: ...


class Retention:
    """How much of a group's log is kept for replicas that were away: beyond it they take a snapshot. Once the log holds
    too much, half of what it may hold is kept: it is truncated now and then only."""

    def __init__(
        self,
        group: int,
        log: HoldingLog,
        *,
        entries_max: int,
        bytes_max: int,
        needed_from: Callable[[], int | None],
        truncate: Callable[[int, int], None],
    ) -> None:
        """`needed_from`: the slot whose successors somebody will need; None if nobody does."""
        self._applier = group
        self._log = log
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._needed_from = needed_from
        self._truncate = truncate

    @property
    def surplus(self) -> int:
        """How many of its oldest entries the log need not hold, all entries taken for equally long; 0 within limits."""
        held = self._log.held(self._applier)
        share = min(self._entries_max / max(1, held.entries), self._bytes_max / max(1, held.bytes))
        return 0 if share >= 1 else held.entries - int(held.entries * share / 2)

    def truncate_behind(self, durable: int) -> None:
        """The store is durable through `durable`: let go of the surplus, as far as that goes."""
        base = min(self._log.base(self._applier) + self.surplus, durable)
        needed_from = self._needed_from()
        if needed_from is not None:
            base = min(base, needed_from)
        if base > self._log.base(self._applier):
            self._truncate(self._applier, base)


class Flusher:
    """One group's. With a `retention` it also keeps the log short, behind what is durable in the store."""

    def __init__(
        self,
        applier: Applier,
        store: Checkpoint,
        runner: Runner,
        clock: Clock,
        interval_s: float,
        urgent_entries: int,
        retention: Retention | None = None,
    ) -> None:
        self.store = store
        self._applier = applier
        self._retention = retention
        self._runner = runner
        self._clock = clock
        self._interval_s = interval_s
        self._urgent_entries = urgent_entries
        self._work = asyncio.Event()
        self._urgent = asyncio.Event()
        self._delta: Delta | None = None  # what is being written
        self.busy = asyncio.Lock()
        """Held while the store is written to, or replaced."""
        self.flushed = asyncio.Event()
        """Set by each flush, and when the store may have been replaced."""
        self.flush_seconds = seconds()
        self.checkpoint_seconds = seconds()
        """Of both: until the store's thread had done it, which other groups keep busy, too."""

    def notice(self) -> None:
        """The machine may have applied something."""
        if self._applier.lost:  # nothing can be written until another store is there
            return
        machine = self._applier.machine
        if machine.unflushed_entries:
            self._work.set()
        is_urgent = self._applier.unflushed.is_urgent(machine.unflushed_bytes)
        is_urgent = is_urgent or machine.unflushed_entries >= self._urgent_entries
        if is_urgent and self._delta is None:  # else they count what is being written, and would ask for it again
            self._urgent.set()
        if machine.level != self.store.level:  # releases that do not know it must refuse the store from now on
            self._urgent.set()

    def hurry(self) -> None:
        """Have `run` flush now."""
        self._work.set()
        self._urgent.set()

    async def run(self) -> None:
        """Flush for ever: an interval after something was applied, at once when much was. Idle means asleep."""
        while True:
            await self._work.wait()
            timer = self._clock.call_at(self._clock.now() + self._interval_s, self._urgent.set)
            await self._urgent.wait()
            timer.cancel()
            self._work.clear()
            self._urgent.clear()
            await self.flush()
            if self._is_barred:  # the node is about to end, if the loop gets to that
                await self._clock.sleep(self._interval_s)
            await self._shorten_log()
            self.notice()

    async def flush(self) -> None:
        """Write all that was applied until now. Cancelled on the way, the next call begins with the same write again:
        whether the first one was completed, nobody knows, and twice makes no difference."""
        async with self.busy:
            if not self._is_barred:
                await self._catch_up()

    @property
    def _is_barred(self) -> bool:
        return self._applier.store_stays or self._applier.borrows

    @asynccontextmanager
    async def standing(self) -> AsyncIterator[bool]:
        """Once entered, the store holds the state behind which the applier stands, which goes on. It stays there until
        this is left; where it is left by an exception, for good. False where the state is lost."""
        async with self.busy:
            self._applier.store_stays = True
            await self._catch_up(self._applier.go_behind)
            yield not self._applier.lost
            self._applier.store_stays = False
        self.notice()

    async def _catch_up(self, begun: Callable[[], None] = lambda: None) -> None:
        """`begun` is called once what is written is set apart from what is applied from then on."""
        await self._write()
        if not self._applier.lost:  # by now it may be: then the machine may have applied half an entry
            self._delta = self._applier.machine.begin_flush()
            begun()
            await self._write()

    @asynccontextmanager
    async def idle(self) -> AsyncIterator[None]:
        """While entered nothing is written: store and machine may be replaced."""
        async with self.busy:
            self._delta = None
            yield
        self.flushed.set()

    async def _shorten_log(self) -> None:
        if self._retention is None or not self._retention.surplus:
            return
        async with self.busy:
            if self._applier.lost:
                return
            began = self._clock.now()
            try:
                durable = await self._runner.run(self.store.checkpoint)
            except DamagedStore as damage:
                return self._applier.damaged(damage)
            self.checkpoint_seconds.observe(self._clock.now() - began)
        if durable is not None and not self._applier.lost:
            self._retention.truncate_behind(durable)

    async def _write(self) -> None:
        delta = self._delta
        if delta is None or self._applier.lost:
            return
        began = self._clock.now()
        try:
            await self._runner.run(lambda: self.store.write(delta))
        except DamagedStore as damage:
            return self._applier.damaged(damage)
        self.flush_seconds.observe(self._clock.now() - began)
        self._delta = None
        self._applier.flushed()
        self.flushed.set()
