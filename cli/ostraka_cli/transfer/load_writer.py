"""Stores the records of `ostraka load` in the cluster, many at a time.

1. A key that has another value is replaced only with `overwrite`, or if an earlier record of the input gave it that
   value. The condition is part of the write, so this also holds next to other writers.
2. At most one record of a key is pending, so the last one wins, and a retry never overtakes it.
3. A batch is first tried as one transaction that requires all its keys to be absent, which costs half as much as a
   conditional put for each. If that has no effect, its records are stored one by one.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from ostraka._core.calls.pacing import pacer_for
from ostraka._core.state.base import core_of
from ostraka._protocol.pacing import BulkPacer, growing
from ostraka._protocol.recipe_keys import ROOT
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff, Retry
from ostraka.backup.model import TTL_MS_MAX, TTL_MS_MIN
from ostraka.errors import NoSuchLease, OstrakaError, OutcomeUnknown, Permanent, PermissionDenied, Retryable
from ostraka.txn import Put, absent
from ostraka_cli.common.fences import Fences
from ostraka_cli.common.formats.reader import Record
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.unreachable import OutageReport
from ostraka_cli.transfer.load_ledger import Ledger, Omission
from ostraka_cli.transfer.queue_records import merge_recipe_record
lazy from ostraka._protocol.values import PutResult
lazy from ostraka.aio import Client

CALLERS = 256  # The default number of pending records.
CALLERS_SCALE_MAX = 12  # The factor by which it grows for a distant cluster. A stream can have 4,096 requests.
PENDING_BYTES_MAX = 4 << 20
"""Limits the bytes of keys and values that are pending.

A node rejects a larger burst, and processes less than this in one iteration of its event loop.
"""

# The limits on one batch. The first is the default of `limits.txn_operations_max`.
BATCH_RECORDS = 128
BATCH_BYTES = 1 << 18

ATTEMPTS = 10  # Attempts per request. Each attempt can take up to the timeout.
BACKOFF = Backoff(0.2, 1.5)


@dataclass(frozen=True, slots=True)
class WriteOptions:
    """The options of `ostraka load` that determine how records are stored."""

    callers: int | None = None
    """The number of pending records, or None to choose it by the round-trip time."""
    fence: Fences = None
    overwrite: bool = False
    live_leases: Container[int] = ()
    """The leases of a backup that still exist."""


class Writer:
    """Groups records into batches by shard, and keeps a window of them pending.

    Without --callers, the writer measures the round-trip time after the first `CALLERS` records. A distant cluster
    needs more records in flight, so a pacer then adjusts the window.
    """

    def __init__(
        self, client: Client, options: WriteOptions, ledger: Ledger, clock: Clock, advance: Callable[[int], None]
    ) -> None:
        self.store = _Store(client, options, ledger, clock)
        self._core = core_of(client)
        self._clock = clock
        self._advance = advance
        self._reported_bytes = 0  # Bytes of the file already reported as progress.

        self._window = growing(options.callers or CALLERS, CALLERS_SCALE_MAX)
        self._pacer: BulkPacer | None = None  # It stays None unless the cluster is distant.
        self._measure_after = CALLERS if options.callers is None else None
        self._admitted = 0

        # A record is pending from its admission until its batch has ended.
        self._pending_keys: set[bytes] = set()
        self._pending_bytes = 0
        self._unsent: defaultdict[int, list[Record]] = defaultdict(list)
        self._unsent_bytes: defaultdict[int, int] = defaultdict(int)
        self._batches_in_flight = 0
        self._batch_ended = asyncio.Event()

    async def write_all(self, pages: AsyncIterator[Sequence[Record]]) -> None:
        """Store all records. Raises the first error that retries did not resolve."""
        try:
            async with asyncio.TaskGroup() as tasks:
                async for page in pages:
                    for record in page:
                        if self._admitted == self._measure_after:
                            await self._measure(tasks, record.key)
                        while not self._has_room(record):
                            await self._wait_for_batch(tasks)
                        self._admit(tasks, record)
                    self._send_all(tasks)  # The next page of a pipe may take long.
        except ExceptionGroup as group:
            error: Exception = group
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            raise error from None

    async def _measure(self, tasks: asyncio.TaskGroup, key: bytes) -> None:
        """Measure the round trip while nothing is in flight, and start pacing if the cluster is distant."""
        while self._pending_keys:
            await self._wait_for_batch(tasks)
        pacer = pacer_for(lambda: self._core.caller, self._clock, self._core.timeout)
        if await pacer.measure(key):
            self._pacer = pacer

    def _has_room(self, record: Record) -> bool:
        """Return whether a record may become pending. If no other is, it may even exceed the limit of bytes."""
        pending = self._pending_keys
        fits = len(pending) < self._window.size and self._pending_bytes + record.size <= PENDING_BYTES_MAX
        return not pending or (fits and record.key not in pending)

    async def _wait_for_batch(self, tasks: asyncio.TaskGroup) -> None:
        """Wait until a batch ends. Batches that are not full are sent only if there is no other to wait for."""
        if not self._batches_in_flight:
            self._send_all(tasks)
        self._batch_ended.clear()
        await self._batch_ended.wait()

    def _admit(self, tasks: asyncio.TaskGroup, record: Record) -> None:
        size = record.size
        self._admitted += 1
        self._pending_keys.add(record.key)
        self._pending_bytes += size

        # The shard affects only the speed, because a transaction may span shards.
        shard = self._core.caller.router.shard_of(record.key)
        batch = self._unsent[shard]
        batch.append(record)
        self._unsent_bytes[shard] += size
        if len(batch) == BATCH_RECORDS or self._unsent_bytes[shard] >= BATCH_BYTES:
            self._send(tasks, shard)

    def _send_all(self, tasks: asyncio.TaskGroup) -> None:
        for shard in list(self._unsent):
            self._send(tasks, shard)

    def _send(self, tasks: asyncio.TaskGroup, shard: int) -> None:
        self._batches_in_flight += 1
        tasks.create_task(self._write(self._unsent.pop(shard), self._unsent_bytes.pop(shard)))

    async def _write(self, batch: Sequence[Record], size: int) -> None:
        if self._pacer is None:
            await self.store.store_batch(batch)
        else:
            await self._pacer.in_window(self._window, self.store.store_batch(batch))

        self._pending_keys.difference_update(record.key for record in batch)
        self._pending_bytes -= size
        self._batches_in_flight -= 1
        self._batch_ended.set()

        end = batch[-1].end
        if end > self._reported_bytes:
            self._advance(end - self._reported_bytes)
            self._reported_bytes = end


class _Store:
    """Sends the requests that store records, retries them, and counts the results."""

    def __init__(self, client: Client, options: WriteOptions, ledger: Ledger, clock: Clock) -> None:
        self._client = client
        self._options = options
        self._ledger = ledger
        self._clock = clock
        self._retrying: set[bytes] = set()  # The keys whose requests have failed and are being repeated.
        self._outage = OutageReport()

        # `LoadResult` describes these attributes.
        self.records = 0
        self.retries = 0
        self.expiring = 0

    async def store_batch(self, batch: Sequence[Record]) -> None:
        """Store records that have different keys."""
        stored = batch
        if not await self._store_together(batch):
            async with asyncio.TaskGroup() as tasks:
                results = [tasks.create_task(self._retried(self._store, record)) for record in batch]
            stored = [record for record, result in zip(batch, results, strict=True) if result.result()]

        self._ledger.add_stored(stored)
        self.records += len(stored)
        self.expiring += sum(record.ttl_ms is not None for record in stored)

    async def _store_together(self, batch: Sequence[Record]) -> bool:
        """Write the keys of a batch in one transaction. Return False if they must be stored one by one."""
        # The client batches unconditional puts itself, unless they are fenced.
        is_batched_by_client = self._options.overwrite and self._options.fence is None
        if is_batched_by_client or len(batch) == 1 or not all(map(self._is_plain, batch)):
            return False

        compares = [] if self._options.overwrite else [absent(record.key) for record in batch]
        puts = [Put(record.key, record.value, ttl=_ttl_of(record)) for record in batch]
        try:
            result = await self._retried(
                lambda _: self._client.txn(compares, then=puts, fence=self._options.fence), batch[0]
            )
        except Permanent:  # Either the batch exceeds a limit, or the record that causes the error must be found.
            return False
        return result.succeeded

    def _is_plain(self, record: Record) -> bool:
        joins_lease = record.lease in self._options.live_leases
        return not (joins_lease or record.has_unknown_expiry or record.key.startswith(ROOT))

    async def _store(self, record: Record) -> bool:
        """Store a record. Return whether its key has its value now; otherwise the ledger has the reason."""
        if record.has_unknown_expiry:
            return await self._store_keeping_expiry(record)
        if record.key.startswith(ROOT) and await merge_recipe_record(self._client, record, self._options.fence):
            return True

        expected_revision = None if self._options.overwrite else 0
        while not (result := await self._put(record, expected_revision)):
            current = result.prev
            if current is None:
                expected_revision = 0
            elif self._ledger.has_stored(record.key, current.value):
                expected_revision = current.mod_revision
            elif current.value == record.value:
                return True
            else:
                self._ledger.add_omitted(record.key, Omission.CONFLICT)
                return False
        return True

    async def _store_keeping_expiry(self, record: Record) -> bool:
        """Like `_store`, for a record whose expiry is unknown. Only a key that still exists can take its value."""
        current = None
        with suppress(PermissionDenied):  # A user who may only write can still load the other records.
            current = await self._client.get(record.key)

        put = partial(self._client.put, record.key, record.value, keep_ttl=True, prev=True, fence=self._options.fence)
        while current is not None:
            if current.value == record.value:
                return True
            if not (self._options.overwrite or self._ledger.has_stored(record.key, current.value)):
                self._ledger.add_omitted(record.key, Omission.CONFLICT)
                return False
            if result := await put(if_revision=current.mod_revision):
                return True
            current = result.prev

        self._ledger.add_omitted(record.key, Omission.UNKNOWN_EXPIRY)
        return False

    async def _put(self, record: Record, expected_revision: int | None) -> PutResult:
        """Put a record. If its lease has not ended, the key joins it, so that the lease's owner keeps it alive."""
        put = partial(self._client.put, record.key, record.value, fence=self._options.fence)
        if expected_revision is not None:
            put = partial(put, if_revision=expected_revision, prev=True)

        if record.lease in self._options.live_leases:
            with suppress(NoSuchLease, PermissionDenied):  # The lease has ended, or belongs to another user.
                return await put(lease=record.lease)
        return await put(ttl=_ttl_of(record))

    async def _retried[Result](self, request: Callable[[Record], Awaitable[Result]], record: Record) -> Result:
        """Send a request up to `ATTEMPTS` times. The error that ends the attempts gets the location of `record`."""
        retry = Retry(self._clock, BACKOFF)
        attempts_left = ATTEMPTS
        while True:
            try:
                result = await request(record)
                break
            except OstrakaError as error:
                attempts_left -= 1
                if not attempts_left or not isinstance(error, Retryable | OutcomeUnknown):
                    error.add_note(f"line {record.line}" if record.line else f"key {printable(record.key[:100])}")
                    raise
                self._retrying.add(record.key)
                self._outage.failed(error)
                self.retries += 1
                await retry.pause(error.detail.retry_after_ms)

        self._retrying.discard(record.key)
        if not self._retrying:
            self._outage.recovered()
        return result


def _ttl_of(record: Record) -> float | None:
    """Return the time that a record's key or lease had left, in seconds, or None if the key is permanent."""
    return None if record.ttl_ms is None else min(max(record.ttl_ms, TTL_MS_MIN), TTL_MS_MAX) / 1000
