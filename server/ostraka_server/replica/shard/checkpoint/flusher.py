"""Writes the applied changes of a shard to its SQLite store, many log entries per transaction.

The Paxos log makes a write durable and the store is only a checkpoint, so nothing waits for a flush except a shard that
has reached its limit of unflushed changes. A failed write stops the node, and the changes are replayed from the log at
the next start. If the store turns out to be damaged, only that replica's state is lost.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from random import Random

from ostraka._util.clock import Clock
from ostraka_server.base.metrics.histogram import seconds
from ostraka_server.base.runner import Pace, Runner, with_pauses
from ostraka_server.base.values import Delta, PastFields
from ostraka_server.replica.disk.store import DamagedStore, ReadableImage
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.replica.shard.checkpoint.flush_policy import FlushCost, FlushPolicy
from ostraka_server.replica.shard.checkpoint.interface import Checkpoint
from ostraka_server.replica.shard.checkpoint.log_retention import Retention

FLUSH_WAIT_S = 1.0
"""How long `flush_through` waits for the store at most."""

FLUSH_POLL_S = 0.02
"""How often it checks meanwhile."""

FREED_ROWS_MAX = 4096
"""The number of flushed old versions that are freed in one step."""


class _Schedule:
    """Starts the next background flush, at the pace of the policy unless something waits for it.

    A flush normally starts one interval after `request`, and pauses as it runs. At full speed, it would compete with
    the event loop for the GIL, and delay every request meanwhile.
    """

    def __init__(self, clock: Clock, policy: FlushPolicy) -> None:
        self._clock = clock
        self._policy = policy
        self._requested = asyncio.Event()
        self._interval_ended = asyncio.Event()
        self._current_pace = _full_speed()
        self._is_next_urgent = False
        self.request = self._requested.set
        """Requests a flush. No flush starts without this, even after `skip_interval` or `make_urgent`."""

    def skip_interval(self) -> None:
        """Let the next flush start as soon as it is requested."""
        self._interval_ended.set()

    def speed_up_current(self) -> None:
        """Let a flush in progress finish without pauses."""
        self._current_pace.end()

    def make_urgent(self) -> None:
        """Remove all delays of the next flush: the pauses of the current one, the interval, and its own pauses."""
        self.speed_up_current()
        self.skip_interval()
        self._is_next_urgent = True

    async def wait_until_due(self) -> Pace:
        """Wait until the next flush must start, and return its pace."""
        await self._requested.wait()
        timer = self._clock.call_at(self._clock.now() + self._policy.delay_s, self._interval_ended.set)
        await self._interval_ended.wait()
        timer.cancel()

        self._requested.clear()
        self._interval_ended.clear()
        self._current_pace = _full_speed() if self._is_next_urgent else self._policy.pace()
        self._is_next_urgent = False
        return self._current_pace


class Flusher:
    """Writes one shard's applied changes to its store in the background.

    With `retention`, it also truncates the log.
    """

    def __init__(
        self,
        applier: Applier,
        store: Checkpoint,
        runner: Runner,
        clock: Clock,
        interval_s: float,
        urgent_entries: int,
        retention: Retention | None = None,
        random: Random | None = None,
    ) -> None:
        self.store = store
        self._applier = applier
        self._retention = retention
        self._runner = runner
        self._clock = clock
        self._interval_s = interval_s
        self._policy = FlushPolicy(interval_s, urgent_entries, random)
        self._schedule = _Schedule(clock, self._policy)
        self._captured_at = clock.now()  # When the changes of the last flush were fixed.
        self._delta: Delta | None = None  # The changes that are being written.
        self.busy = asyncio.Lock()
        """Held while the store is being written or replaced. Urgent work acquires it with `exclusive`."""
        self.flushed = asyncio.Event()
        """An event that is set after changes were written to the store, and whenever it may have been replaced."""
        self.flushed_bytes = 0
        """The total memory of all changes that have been written."""
        self.flush_seconds = seconds()
        """The durations of writes to the store, including the wait for the worker thread but not deliberate pauses."""
        self.checkpoint_seconds = seconds()
        """The durations of the store's syncs, including the wait for the worker thread."""

    def on_applied(self) -> None:
        """Schedule a write to the store if the log entries just applied have left changes in memory."""
        applier = self._applier
        if not applier.has_state:  # Nothing can be written until the store has been replaced.
            return
        machine = applier.machine
        if machine.is_applying:  # Only whole entries can be written.
            return
        entries = machine.unflushed_entries  # The counts include a flush in progress.
        if entries:
            self._schedule.request()

        # The policy starts the next flush early. Near a limit, a flush also runs without pauses.
        policy = self._policy
        size = applier.budgeted_bytes
        if applier.memory.is_urgent(size) or applier.must_flush_delete or entries >= policy.unpaced_entries:
            if self._delta is None:
                self._schedule.make_urgent()
            else:  # The flush in progress may suffice. `run` checks again when it has finished.
                self._schedule.speed_up_current()
        elif (size >= policy.start_bytes or entries >= policy.start_entries) and self._delta is None:
            self._schedule.skip_interval()

        if machine.level != self.store.level:  # Older releases must reject the store from now on.
            self._schedule.make_urgent()

    def hurry(self) -> None:
        """Make the background task write the shard's changes to its store now, instead of after the interval."""
        self._schedule.request()
        self._schedule.make_urgent()

    def limit_log(self, size: float) -> None:
        """Keep at most `size` bytes of log, even if the settings allow more. Infinity removes that limit."""
        if self._retention is not None:
            self._retention.bytes_allowed = size
            if size < inf and self._retention.surplus:
                self.hurry()

    def release_log(self, overdue_slot: int) -> None:
        """Truncate the log through this slot once the store is durable, even if the shard is idle. 0 cancels that."""
        if self._retention is None or not self._applier.has_state or self._is_blocked_by_split:
            return

        if overdue_slot:
            self._schedule.request()
        if overdue_slot > self._retention.overdue_slot:  # A blocked truncation is retried only at the usual interval.
            self._schedule.make_urgent()
        self._retention.overdue_slot = overdue_slot

    async def flush_through(self, slot: int) -> bool:
        """Have the background task write the changes through `slot` now. Return whether the store includes them.

        This waits only briefly, and not at all if the slot has not been applied or the store must not change.
        """
        deadline = self._clock.now() + FLUSH_WAIT_S
        while self._flushed_slot < slot:
            is_applied = self._applier.machine.applied_slot >= slot
            can_flush = is_applied and self._applier.has_state and not self._is_blocked_by_split
            if not can_flush or self._clock.now() > deadline:
                return False
            self.hurry()
            await self._clock.sleep(FLUSH_POLL_S)
        return True

    async def run(self) -> None:
        """Write the shard's changes to its store until cancelled: after an interval, or sooner if many accumulate."""
        while True:
            pace = await self._schedule.wait_until_due()
            async with self.busy:
                if not self._is_blocked_by_split:
                    await self._write_all(pace)
            if self._is_blocked_by_split:
                # A failed split blocks the store until the node has stopped. The unwritten changes could make each
                # next flush due immediately, and this loop would then never yield to the event loop.
                await self._clock.sleep(self._interval_s)
            await self._shorten_log()
            self.on_applied()

    async def flush(self) -> None:
        """Write all changes that the shard has applied so far to its store.

        If this is cancelled, the next call first repeats the interrupted write, which is idempotent.
        """
        async with self.exclusive():
            if not self._is_blocked_by_split:
                await self._write_all(_full_speed())

    async def pin(self) -> ReadableImage | None:
        """Call `Checkpoint.pin` between two writes. Return None if the replica has no store of its own."""
        async with self.exclusive():
            if not self._applier.has_own_store:
                return None
            return await self._runner.run(self.store.pin)

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Make a flush in progress finish at full speed, and then hold `busy` while the context is active."""
        self._schedule.speed_up_current()
        async with self.busy:
            yield

    @property
    def _flushed_slot(self) -> int:
        """The last slot whose changes have been written to the store."""
        machine = self._applier.machine
        return machine.applied_slot - machine.unflushed_entries

    @property
    def _is_blocked_by_split(self) -> bool:
        """Whether a split forbids writes: a child is copying this store, or this replica still uses its parent's."""
        return self._applier.is_store_frozen or self._applier.borrows_store

    @asynccontextmanager
    async def frozen_at_split(self) -> AsyncIterator[bool]:
        """Write the shard's state at a split to its store, and block further writes while the store is copied.

        Log entries are applied again as soon as that state has been captured. The context yields False if the replica
        has no usable store. If it ends with an exception, writes to the store stay blocked.
        """
        async with self.exclusive():
            self._applier.freeze_store()
            await self._write_all(_full_speed(), self._applier.resume_after_split)
            yield self._applier.has_state
            self._applier.unfreeze_store()
        self.on_applied()

    @asynccontextmanager
    async def idle(self) -> AsyncIterator[None]:
        """Block writes to the store while the context is active, so that it and the state machine can be replaced.

        The changes of an interrupted write are discarded, because they must not be written to the new store.
        """
        async with self.exclusive():
            self._delta = None
            yield
        self.flushed.set()

    async def _shorten_log(self) -> None:
        """If the log exceeds its limits, sync the store, and then truncate entries that the store includes."""
        if self._retention is None or not self._retention.surplus:
            return
        async with self.busy:
            if not self._applier.has_state:
                return
            began = self._clock.now()
            try:
                durable = await self._runner.run(self.store.checkpoint)
            except DamagedStore as damage:
                self._applier.report_damage(damage)
                return
            self.checkpoint_seconds.observe(self._clock.now() - began)
        if self._applier.has_state:
            self._retention.truncate_behind(durable)

    async def _write_all(self, pace: Pace, on_captured: Callable[[], None] = lambda: None) -> None:
        """Write all applied changes to the store. `on_captured` is called once the set of changes is fixed."""
        await self._write(pace)  # This repeats a write that was interrupted, if there is one.
        if not self._applier.has_state:  # A lost machine may have applied a part of an entry.
            return

        size_bytes = self._applier.budgeted_bytes
        self._delta = self._applier.machine.begin_flush()
        self._applier.on_flush_begun(0 if self._delta is None else len(self._delta.records))
        on_captured()
        if self._delta is None:
            return

        rows, old_versions = len(self._delta.changes), len(self._delta.past)
        period_s = self._clock.now() - self._captured_at
        self._captured_at += period_s
        await self._write(pace)
        self.flushed_bytes += size_bytes
        self._policy.record(FlushCost(size_bytes, rows, old_versions, self.store.index_bytes, pace.cpu_s, period_s))

    async def _write(self, pace: Pace) -> None:
        delta = self._delta
        if delta is None:
            return

        # After a crash, the log's entries up to the store's slot count as decided, so they must be durable first.
        await self._applier.until_synced(delta.state.applied_slot)
        if not self._applier.has_state:
            return

        # `paused_s` is a running total, so subtracting it from both readings leaves out the pauses of this write.
        began = self._clock.now() - pace.paused_s
        try:
            await self._runner.run(partial(pace.run, partial(self.store.write, delta)))
        except DamagedStore as damage:
            self._applier.report_damage(damage)
            return
        self.flush_seconds.observe(self._clock.now() - pace.paused_s - began)

        # Freeing many rows would stall the event loop, so they are kept alive here and freed in the store's thread.
        old_versions = list(delta.past) if len(delta.past) > FREED_ROWS_MAX else []
        self._delta = None
        del delta  # Its references would keep `_free` from releasing the rows.
        self._applier.on_flushed()
        self.flushed.set()
        if old_versions:
            await self._runner.run(partial(pace.run, partial(_free, old_versions)))


def _full_speed() -> Pace:
    return Pace(pauses_s_max=0.0)


def _free(rows: list[PastFields]) -> None:
    """Free rows in steps, so that the event loop can take the GIL in between."""
    for _ in with_pauses(range(0, len(rows), FREED_ROWS_MAX)):
        del rows[-FREED_ROWS_MAX:]
