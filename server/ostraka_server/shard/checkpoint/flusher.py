"""Writes the applied changes of a shard to its SQLite store, many log entries per transaction.

The Paxos log makes a write durable and the store is only a checkpoint, so nothing waits for a flush except a shard that
has reached its limit of unflushed changes. A failed write stops the node, and the changes are replayed from the log at
the next start. If the store turns out to be damaged, only that replica's state is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Protocol

from ostraka.clock import Clock
from ostraka_server.disk.store import DamagedStore, ReadableImage
from ostraka_server.metrics.histogram import seconds
from ostraka_server.runner import Pace, Runner
from ostraka_server.shard.applier import Applier
from ostraka_server.values import Delta, PastFields

FLUSH_WAIT_S = 1.0
"""How long `flush_through` waits for the store at most."""

FLUSH_POLL_S = 0.02
"""How often it checks meanwhile."""

PAUSES_SHARE_MAX = 0.4
"""The share of the flush interval for which a background flush may pause."""

PACED_ENTRIES_FACTOR = 1.25
"""A flush stops pausing when the unflushed entries exceed the number that starts a flush by this factor."""

FREED_ROWS_MAX = 65_536
"""The number of flushed old versions that the event loop frees itself. A large delete leaves more."""


class Checkpoint(Protocol):
    """The interface for writing to a shard's on-disk store. Its methods block, so they run in a worker thread."""

    def write(self, delta: Delta) -> None:
        """Write a batch of a shard's changes to its store atomically. On failure, raise and change nothing."""

    def checkpoint(self) -> int:
        """Sync the store to disk, and return the last log slot that it durably includes."""

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        """Delete up to `blocks_max` blocks of row versions that compaction made obsolete.

        Return whether more remain.
        """

    def delete_outside(self, start: bytes, end: bytes, rows_max: int) -> bool:
        """Remove up to `rows_max` rows whose keys are not in [start, end). Return whether more remain."""

    def sweep(self, compact_revision: int, start: bytes, end: bytes, rows_max: int) -> bool:
        """Visit up to `rows_max` values, and remove the compacted and foreign ones. Return whether more remain."""

    def convert(self, rows_max: int) -> bool:
        """Move up to `rows_max` rows to the indexed layout. Return whether more remain."""

    def scrub(self) -> bool:
        """Start or poll the verification of the store. Return whether more rows remain."""

    def measure(self) -> bool:
        """Count some of the history from before the store was opened. Return whether more remains."""

    @property
    def is_measuring(self) -> bool:
        """Whether `measure` has work to do."""

    @property
    def is_converting(self) -> bool:
        """Whether `convert` has work to do."""

    @property
    def is_scrubbing(self) -> bool:
        """Whether `scrub` has work to do."""

    @property
    def scrub_progress(self) -> float | None:
        """The share of that work that is done, or None if it is not running."""

    def trim(self, pages_max: int) -> bool:
        """Return up to `pages_max` unused pages of the store to the file system. Return whether to call this again."""

    def pin(self) -> ReadableImage | None:
        """Return the store's content for a snapshot, without copying it, or None if that is not possible now."""

    @property
    def has_slack(self) -> bool:
        """Whether the store has unused space that `trim` can return to the file system."""

    @property
    def rows(self) -> int:
        """The number of keys in the store, not counting their old versions."""

    @property
    def past_rows(self) -> int:
        """The number of old (overwritten or deleted) row versions in the store."""

    @property
    def level(self) -> int:
        """The shard's feature level (format version) as of the last write to the store."""


class Held(Protocol):
    """The size of one group's entries in the log."""

    @property
    def entries(self) -> int: ...
    @property
    def bytes(self) -> int: ...


class HoldingLog(Protocol):
    """Reports how much of a group's Paxos log is kept on disk. Its methods are safe to call during a sync."""

    def held(self, group: int) -> Held: ...
    def base(self, group: int) -> int: ...


class Retention:
    """Limits the log that a group keeps for lagging replicas. A replica that lags further needs a snapshot.

    When the log exceeds a limit, it is truncated to half of that limit, so truncations are infrequent.
    """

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
        """Create the policy for how much log a group keeps for lagging replicas.

        `needed_from` returns the slot after which a snapshot's receiver needs the entries, or None.
        """
        self._group = group
        self._log = log
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._needed_from = needed_from
        self._truncate = truncate
        self.bytes_allowed = inf
        """A further limit on the size of the log, which applies while the disk is low or full."""
        self.overdue_slot = 0
        """The entries through this slot keep the node's log above its total size, and are not retained."""

    @property
    def surplus(self) -> int:
        """How many of the oldest log entries to truncate to reach half the retention limits, or 0 if within them.

        The estimate assumes that all entries have the same size. Overdue entries always count.
        """
        held = self._log.held(self._group)
        bytes_max = min(self._bytes_max, self.bytes_allowed)
        fitting_share = min(self._entries_max / max(1, held.entries), bytes_max / max(1, held.bytes))
        kept_entries = held.entries if fitting_share >= 1 else int(held.entries * fitting_share / 2)
        overdue_entries = self.overdue_slot - self._log.base(self._group)
        return max(held.entries - kept_entries, overdue_entries)

    def truncate_behind(self, durable: int) -> None:
        """Truncate the log entries that exceed the limits, but not beyond `durable`, the store's last durable slot."""
        base = min(self._log.base(self._group) + self.surplus, durable)
        needed_from = self._needed_from()
        if needed_from is not None:
            base = min(base, needed_from)
        if base > self._log.base(self._group):
            self._truncate(self._group, base)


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
    ) -> None:
        self.store = store
        self._applier = applier
        self._retention = retention
        self._runner = runner
        self._clock = clock
        self._interval_s = interval_s
        self._urgent_entries = urgent_entries
        self._flush_scheduled = asyncio.Event()  # Starts the interval after which `run` flushes.
        self._flush_due = asyncio.Event()  # Ends that interval.
        self._delta: Delta | None = None  # The changes that are being written.
        self._pace = Pace(0.0)  # The pauses of the latest background flush. `Pace(0.0)` is full speed.
        self._is_hurried = False  # Whether the next background flush must run at full speed.
        self.busy = asyncio.Lock()
        """Held while the store is being written or replaced. Urgent work obtains it from `exclusive`."""
        self.flushed = asyncio.Event()
        """An event that is set after changes were written to the store, and whenever it may have been replaced."""
        self.flush_seconds = seconds()
        """The durations of writes to the store, including the wait for the worker thread but not deliberate pauses."""
        self.checkpoint_seconds = seconds()
        """The durations of the store's syncs, including the wait for the worker thread."""

    def on_applied(self) -> None:
        """Schedule a write to the store if the log entries just applied have left changes in memory."""
        if not self._applier.has_state:  # Nothing can be written until the store has been replaced.
            return
        machine = self._applier.machine
        if machine.is_applying:  # Only whole entries can be written.
            return
        entries = machine.unflushed_entries  # The counts include a flush in progress.
        if entries:
            self._flush_scheduled.set()

        # Many entries start the next flush early. Near a limit, a flush also runs without pauses.
        is_near_limit = (
            self._applier.memory.is_urgent(self._applier.budgeted_bytes)
            or self._applier.must_flush_delete
            or entries >= PACED_ENTRIES_FACTOR * self._urgent_entries
        )
        if is_near_limit:
            self._pace.end()
        if (is_near_limit or entries >= self._urgent_entries) and self._delta is None:
            self._is_hurried |= is_near_limit
            self._flush_due.set()
        if machine.level != self.store.level:  # Older releases must reject the store from now on.
            self._flush_at_full_speed()

    def hurry(self) -> None:
        """Make the background task write the shard's changes to its store now, instead of after the interval."""
        self._flush_scheduled.set()
        self._flush_at_full_speed()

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
            self._flush_scheduled.set()
        if overdue_slot > self._retention.overdue_slot:  # A blocked truncation is retried only at the usual interval.
            self._flush_at_full_speed()
        self._retention.overdue_slot = overdue_slot

    def _flush_at_full_speed(self) -> None:
        self._pace.end()
        self._is_hurried = True
        self._flush_due.set()

    async def flush_through(self, slot: int) -> bool:
        """Have the background task write the changes through `slot` now. Return whether the store includes them.

        This waits only briefly, and not at all if the slot has not been applied or the store must not change.
        """
        deadline = self._clock.now() + FLUSH_WAIT_S
        while (machine := self._applier.machine).applied_slot - machine.unflushed_entries < slot:
            can_flush = machine.applied_slot >= slot and self._applier.has_state and not self._is_blocked_by_split
            if not can_flush or self._clock.now() > deadline:
                return False
            self.hurry()
            await self._clock.sleep(FLUSH_POLL_S)
        return True

    async def run(self) -> None:
        """Write the shard's changes to its store until cancelled: after an interval, or sooner if many accumulate."""
        while True:
            await self._flush_scheduled.wait()
            timer = self._clock.call_at(self._clock.now() + self._interval_s, self._flush_due.set)
            await self._flush_due.wait()
            timer.cancel()
            self._flush_scheduled.clear()
            self._flush_due.clear()

            # At full speed, a flush would compete with the event loop for the GIL, and delay every request meanwhile.
            self._pace = Pace(0.0 if self._is_hurried else PAUSES_SHARE_MAX * self._interval_s)
            self._is_hurried = False
            async with self.busy:
                if not self._is_blocked_by_split:
                    await self._write_all(self._pace)
            if self._is_blocked_by_split:  # The node is stopping. Sleeping lets the event loop run.
                await self._clock.sleep(self._interval_s)
            await self._shorten_log()
            self.on_applied()

    async def flush(self) -> None:
        """Write all changes that the shard has applied so far to its store.

        If this is cancelled, the next call first repeats the interrupted write, which is idempotent.
        """
        async with self.exclusive():
            if not self._is_blocked_by_split:
                await self._write_all(Pace(0.0))

    async def pin(self) -> ReadableImage | None:
        """Call `Checkpoint.pin` between two writes. Return None if the replica has no store of its own."""
        async with self.exclusive():
            if not self._applier.has_own_store:
                return None
            return await self._runner.run(self.store.pin)

    def exclusive(self) -> asyncio.Lock:
        """Make a flush in progress finish at full speed, and return the lock `busy` for the caller to acquire."""
        self._pace.end()
        return self.busy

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
            await self._write_all(Pace(0.0), self._applier.resume_after_split)
            yield self._applier.has_state
            self._applier.unfreeze_store()
        self.on_applied()

    async def _write_all(self, pace: Pace, on_captured: Callable[[], None] = lambda: None) -> None:
        """Write all applied changes to the store. `on_captured` is called once the set of changes is fixed."""
        await self._write(pace)  # This repeats a write that was interrupted, if there is one.
        if self._applier.has_state:  # A lost machine may have applied a part of an entry.
            self._delta = self._applier.machine.begin_flush()
            self._applier.on_flush_begun(0 if self._delta is None else len(self._delta.records))
            on_captured()
            await self._write(pace)

    @asynccontextmanager
    async def idle(self) -> AsyncIterator[None]:
        """Block writes to the store while the context is active, so that it and the state machine can be replaced."""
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

    async def _write(self, pace: Pace) -> None:
        delta = self._delta
        if delta is None or not self._applier.has_state:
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
            await self._runner.run(partial(_free, old_versions))


def _free(rows: list[PastFields]) -> None:
    """Free rows one at a time, so that the event loop can take the GIL in between."""
    while rows:
        rows.pop()
