"""The `load` command, which imports the records of a file with many concurrent puts.

Both kinds of input become an iterator of records, which `_put_records` sends through one pipeline:

    text or backup -> DeferredJobs -> _Reader (a thread) -> _Writer (a queue for each worker) -> cluster

`DeferredJobs` sets the jobs of work queues aside, and a second pass writes them after all other keys.
Before any put, the load may raise the *token floor*, which all later fencing tokens of the cluster exceed.
"""

from __future__ import annotations

import asyncio
import os
import zlib
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Any, BinaryIO, get_args

import click

from ostraka._calls.pacing import pacer_for
from ostraka._client.base import core_of
from ostraka._shared.pacing import BulkPacer, growing
from ostraka._shared.recipe_keys import QUEUES, is_holder_key
from ostraka._shared.unix_time import timestamp
from ostraka._shared.waiting import Backoff, Retry
from ostraka.backup import source
from ostraka.backup.database import MAGIC
from ostraka.backup.model import TTL_MS_MAX, TTL_MS_MIN, Cut
from ostraka.backup.reader import BackupReader
from ostraka.cli.backup_input import cut_options, selected_cut, verify_with_progress, warn_if_stale
from ostraka.cli.backup_records import backup_records, require_prefix
from ostraka.cli.formats import token_floor
from ostraka.cli.formats.encoding import Input, starts_with
from ostraka.cli.formats.reader import Format, Record, read_records
from ostraka.cli.formats.records import BadFile
from ostraka.cli.interrupts import in_daemon_thread
from ostraka.cli.output.console import printable
from ostraka.cli.output.files import is_stream
from ostraka.cli.output.phrases import counted
from ostraka.cli.output.progress import progress
from ostraka.cli.parameters import Fences, FileType, fence_option
from ostraka.cli.queue_records import DeferredJobs, merge_queue_record
from ostraka.cli.session import Session, pass_session
from ostraka.cli.unreachable import OutageReport
from ostraka.clock import BootClock, Clock
from ostraka.errors import NoSuchLease, NotUpgraded, OstrakaError, OutcomeUnknown, PermissionDenied, Retryable

if TYPE_CHECKING:
    from ostraka.aio import Client

# The limits on one batch of the reader thread.
BATCH_RECORDS = 1000
BATCH_BYTES = 1 << 20

CALLERS = 256  # The default number of concurrent puts.
CALLERS_SCALE_MAX = 12  # The factor by which it grows for a distant cluster. A stream can have 4,096 requests.
QUEUED_RECORDS = 16  # The queue length of each worker.
PENDING_BYTES_MAX = 4 << 20
"""Limits the bytes of keys and values that are queued or in flight.

A node rejects a larger burst, and processes less than this in one iteration of its event loop.
"""
ATTEMPTS = 10  # Attempts per put. Each attempt can take up to the timeout.
BACKOFF = Backoff(0.2, 1.5)


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The statistics of one run of `ostraka load`, and the input error that stopped it, if any."""

    records: int
    retries: int
    seconds: float
    problem: str | None = None
    """The location and description of the first malformed record, if any. The records before it were loaded."""
    is_native: bool = False
    """Whether the input had records in the format of `ostraka dump`."""
    expiring: int = 0
    """The number of keys that were stored with a lease or a TTL."""
    skipped: int = 0
    """The number of holder keys of recipes that were not stored, because they would never have expired."""
    cut: int | None = None
    """The number of the cut that was loaded, if the input was a backup."""


@click.command()
@click.argument("file", type=FileType("rb"), default="-")
@click.option(
    "--callers",
    type=click.IntRange(1, 10_000),
    default=CALLERS,
    show_default=True,
    help="Maximum number of concurrent puts. The default grows if the cluster is distant.",
)
@click.option(
    "--format",
    type=click.Choice(get_args(Format), case_sensitive=False),
    help="Format of FILE. [default: detected automatically]",
)
@click.option(
    "--token-floor",
    "floor",
    type=token_floor.from_option,
    metavar="FLOOR",
    help="Make future fencing tokens greater than this number. Use `legacy` for a dump written by release 0.2, "
    "or 0 to leave tokens unchanged. [default: the contents of FILE.token-floor]",
)
@click.option(
    "--prefix",
    callback=lambda context, parameter, text: os.fsencode(text or ""),
    help="Import only the keys with this prefix.",
)
@cut_options
@fence_option
@pass_session
def load(session: Session, file: BinaryIO, at: datetime | None, cut: int | None, **options: Any) -> None:
    """Import keys and values from FILE.

    FILE is a backup or the output of `ostraka dump`, or has one of the other formats below. If FILE is omitted,
    standard input is read. If a key occurs more than once, its last value is kept.

    \b
    Formats:
      json    {"key":"k","value":"v"} objects, in sequence or in an array. Use
              key_base64 or value_base64 for data that is not valid UTF-8.
              The output of `ostraka range --json` is also accepted. A key
              with the field ttl_ms expires that long after it is loaded.
      csv     A header row must name the columns key (or key_base64) and value
              (or value_base64).
      etcd    The output of `etcdctl get --prefix "" -w json`. Leases are ignored.
              The keys do not get the prefix of the etcd API; to load keys for
              etcd's clients, use `ostraka etcd import`.
      consul  The output of `consul kv export`. Flags are ignored.

    A backup is always detected automatically, and is verified before anything is written. Its keys get new revisions,
    and keys that it lacks are not deleted. A key that had a lease is attached to that lease if it still exists, and
    otherwise expires after the time that the lease had left. Loading a whole backup of another cluster raises the token
    floor. To recreate a cluster with its revisions, use `ostraka restore` instead. The command fails if the cut has no
    key with the --prefix.

    The claims of running jobs, and the holders and waiters of semaphores, read-write locks and barriers, are skipped
    unless the input records their expiry, as a backup does. Those jobs are then delivered again. Jobs are written after
    all other keys, and a job that already exists is not changed.

    A put is retried after a temporary error, even if its outcome is unknown. A retried put may therefore increase the
    key's version twice, and may overwrite a concurrent write to the same key. A load is not atomic: if it stops early,
    some records are already stored. Run it again from the beginning. With --fence, the load stops when the lock is
    lost, and no record is written after that.

    \b
    Examples:
      ostraka load backup.jsonl
      zcat backup.jsonl.gz | ostraka load --callers 1000
      ostraka load shop.db --prefix orders/ --at 2h
      ostraka load prices.csv
      etcdctl get --prefix "" -w json | ostraka load
      consul kv export | ostraka load --format consul
    """
    if click.get_current_context().get_parameter_source("callers") is click.core.ParameterSource.DEFAULT:
        options["callers"] = None

    is_backup, stream = starts_with(file, MAGIC)
    run = _Load(session, file, stream, **options)
    if is_backup:
        done = run.load_backup(at, cut)
    elif at is None and cut is None:
        done = run.load_text()
    else:
        raise click.UsageError(f"--at and --cut select a cut of a backup, but {_instead_of_backup(stream)}")
    _report(session, done, run.prefix)


def _report(session: Session, done: LoadResult, prefix: bytes) -> None:
    """Print the statistics of a load. Raises ClickException if a malformed record has stopped it."""
    rate = round(done.records / done.seconds) if done.seconds else 0
    summary = {
        "records": done.records,
        "repeated": done.retries,
        "seconds": round(done.seconds, 3),
        "records_per_second": rate,
    }
    if done.cut:
        summary["cut"] = done.cut
    retries = f", {done.retries} repeated" if done.retries else ""
    session.print(summary, f"{counted(done.records, 'record')} in {done.seconds:.1f} s ({rate:,} per second){retries}")

    if done.skipped:
        _note(f"Skipped {counted(done.skipped, 'key')} that would have held a job, a permit or a barrier forever.")
    if done.problem is not None:
        outcome = "the preceding records were loaded" if done.records else "nothing was loaded"
        raise click.ClickException(f"{done.problem}; {outcome}")
    if not done.records and not done.skipped:
        origin = f"cut {done.cut}" if done.cut else "the input"
        selection = f" with the prefix '{printable(prefix)}'" if prefix else ""
        _note(f"warning: nothing was loaded, because {origin} has no records{selection}")


def _instead_of_backup(stream: BinaryIO) -> str:
    """Describe an input that is not a backup."""
    try:
        return "the input is not a backup" if Input(stream).first else "the input is empty"
    except BadFile as error:
        return f"the input cannot be read: {error}"


@dataclass(frozen=True, slots=True)
class _Load:
    """The input and the options of one run of `ostraka load`."""

    session: Session
    file: BinaryIO
    stream: BinaryIO
    """The contents of `file`, including the first bytes, which have already been read from it."""
    callers: int | None
    """The number of concurrent puts, or None to choose it by the round-trip time."""
    format: Format | None
    floor: int | None
    """The value of --token-floor. With None the input determines the floor, and with 0 the tokens stay unchanged."""
    prefix: bytes
    fence: Fences

    def load_text(self) -> LoadResult:
        """Load a dump, a CSV file or an export of another system."""
        file = self.file
        path = self._path()
        floor = self.floor
        if floor is None and path:
            floor = token_floor.read(path)

        async def loading(client: Client) -> LoadResult:
            if floor:
                await token_floor.apply(client, floor, required=self.floor is not None)
            size = os.fstat(file.fileno()).st_size if file.seekable() else None
            with progress("load", size, "bytes") as advance:
                return await load_records(
                    client,
                    self.stream,
                    self.callers,
                    BootClock(),
                    advance,
                    format=self.format,
                    fence=self.fence,
                    prefix=self.prefix,
                )

        done = self.session.run(loading)
        if floor is None and done.is_native:
            _note(token_floor.UNKNOWN)
        return done

    def load_backup(self, at: datetime | None, cut_number: int | None) -> LoadResult:
        """Verify a backup, and load the cut that --at or --cut selects."""
        path = self._path()
        is_file = path is not None and not is_stream(path)
        name = str(path or "the input")
        with BackupReader(name) if is_file else BackupReader.from_stream(self.stream, name) as backup:
            cut = selected_cut(backup, at, cut_number)
            _note(f"Using cut {cut.number} of {backup.latest.number}, taken at {timestamp(cut.time_ms)}.")
            verify_with_progress(backup)
            warn_if_stale(cut)
            if self.prefix:
                require_prefix(backup, cut, self.prefix)
            done = self.session.run(lambda client: self._load_cut(client, backup, cut))
        if done.expiring:
            _note(f"{counted(done.expiring, 'key')} had a lease in the backup, and will expire.")
        return replace(done, cut=cut.number)

    async def _load_cut(self, client: Client, backup: BackupReader, cut: Cut) -> LoadResult:
        floor_comes_from_backup = self.floor is None and not self.prefix
        if self.floor:
            await token_floor.apply(client, self.floor, required=True)
        elif floor_comes_from_backup and not await _is_source(client, backup):
            await token_floor.apply(client, token_floor.of_cut(backup.latest), required=False)

        live_leases = await _granted_leases(client) if cut.leases else set()
        with progress("load", None if self.prefix else cut.size_bytes, "bytes") as advance:
            records = backup_records(backup, cut, self.prefix)
            return await _put_records(client, records, self.callers, BootClock(), advance, self.fence, live_leases)

    def _path(self) -> Path | None:
        """Return the path of the input, or None if its name is not that of a regular file."""
        name = self.file.name
        return Path(name) if isinstance(name, str) and os.path.isfile(name) else None


async def _is_source(client: Client, backup: BackupReader) -> bool:
    """Return whether the backup was made of this cluster, whose fencing tokens then need no floor."""
    members = await client.members()
    return f"{members.header.cluster:016x}" == backup.meta.get("cluster_id")


async def _granted_leases(client: Client) -> set[int]:
    """Return the ids of the cluster's leases, except those that only implement the TTL of one key.

    They are listed in advance, because finding out with a put that a lease has ended is slow.
    """
    try:
        granted: set[int] = set()
        async for page in source.leases(client):
            granted.update(lease for lease, _, _, is_key_ttl, _ in page if not is_key_ttl)
        return granted
    except (NotUpgraded, PermissionDenied):
        return {info.lease for info in await client.leases()}


def _note(message: str) -> None:
    click.echo(message, err=True)


class _Writer:
    """Writes records with many concurrent workers.

    All records of one key go to the same worker, in file order. The last value therefore wins, and a retried put never
    overtakes a later put of the same key.

    Without --callers, the writer measures the round-trip time after the first `CALLERS` records. A distant cluster
    needs more puts in flight, so it gets `CALLERS_SCALE_MAX` times as many workers. A pacer then adjusts `_window`,
    which limits the number of records that those workers have at a time.
    """

    def __init__(
        self,
        client: Client,
        callers: int | None,
        clock: Clock,
        advance: Callable[[int], None],
        fence: Fences,
        live_leases: Container[int],
    ) -> None:
        self._client = client
        self._fence = fence
        self._clock = clock
        self._advance = advance
        self._live_leases = live_leases

        self._callers = callers  # If it is None, `put_all` chooses it by the round-trip time.
        self._pacer: BulkPacer | None = None  # It stays None unless the cluster is distant.
        self._window = growing(CALLERS, CALLERS_SCALE_MAX)  # With a pacer, this limits the pending records.

        # A record is pending while it is in a worker's queue or in flight.
        self._pending_records = 0
        self._pending_bytes = 0
        self._put_finished = asyncio.Event()

        self.records = 0
        self.retries = 0
        self.expiring = 0
        self._reported_bytes = 0  # Bytes of the file already reported as progress.
        self._retrying: set[bytes] = set()  # The keys whose puts have failed and are being repeated.
        self._outage = OutageReport()

    async def put_all(self, records: AsyncIterator[Record]) -> None:
        """Write all records. Without `--callers`, the first few are written before the concurrency is chosen."""
        if self._callers is None:
            # The round trip is measured, and workers are added, only while no put is in flight.
            last_key = await self._put_some(records, CALLERS, limit=CALLERS)
            if last_key is None:  # All records are written.
                return

            core = core_of(self._client)
            pacer = pacer_for(lambda: core.caller, self._clock, core.timeout)
            is_distant = await pacer.measure(last_key)
            self._pacer = pacer if is_distant else None
            self._callers = CALLERS * CALLERS_SCALE_MAX if is_distant else CALLERS

        await self._put_some(records, self._callers)

    async def _put_some(self, records: AsyncIterator[Record], callers: int, limit: float = inf) -> bytes | None:
        """Write up to `limit` records. Return the last key, or None if the records have ended."""
        queues: list[asyncio.Queue[Record | None]] = [asyncio.Queue(QUEUED_RECORDS) for _ in range(callers)]
        record = None
        async with asyncio.TaskGroup() as workers:
            for queue in queues:
                workers.create_task(self._work(queue))

            while limit > 0:
                record = await anext(records, None)
                if record is None:
                    break

                # If nothing is pending, the record is admitted even if it alone exceeds the limit.
                while self._pending_records and not self._has_room(record):
                    self._put_finished.clear()
                    await self._put_finished.wait()
                self._pending_records += 1
                self._pending_bytes += record.size
                limit -= 1
                await queues[zlib.crc32(record.key) % callers].put(record)

            for queue in queues:
                await queue.put(None)
        return None if record is None else record.key

    def _has_room(self, record: Record) -> bool:
        """Return whether another record fits within the limits on the records and the bytes that are pending."""
        is_in_window = self._pacer is None or self._pending_records < self._window.size
        return is_in_window and self._pending_bytes + record.size <= PENDING_BYTES_MAX

    async def _work(self, queue: asyncio.Queue[Record | None]) -> None:
        """Write the records of one worker's queue in order, until None ends it."""
        while (record := await queue.get()) is not None:
            if self._pacer is None:
                await self._put(record)
            else:
                await self._pacer.in_window(self._window, self._put(record))
            self._pending_records -= 1
            self._pending_bytes -= record.size
            self._put_finished.set()

            self.records += 1
            if record.ttl_ms is not None:
                self.expiring += 1
            if record.end > self._reported_bytes:
                self._advance(record.end - self._reported_bytes)
                self._reported_bytes = record.end

    async def _put(self, record: Record) -> None:
        """Store a record, with up to `ATTEMPTS` attempts."""
        retry = Retry(self._clock, BACKOFF)
        for attempt in range(1, ATTEMPTS + 1):
            try:
                await self._put_once(record)
            except OstrakaError as error:
                if attempt == ATTEMPTS or not isinstance(error, Retryable | OutcomeUnknown):
                    error.add_note(f"line {record.line}" if record.line else f"key {printable(record.key[:100])}")
                    raise
                self._retrying.add(record.key)
                self._outage.failed(error)
                self.retries += 1
                await retry.pause(error.detail.retry_after_ms)
            else:
                self._retrying.discard(record.key)
                if not self._retrying:
                    self._outage.recovered()
                return

    async def _put_once(self, record: Record) -> None:
        """Store a record. If its lease has not ended, the key joins it, so that the lease's owner keeps it alive."""
        if record.key.startswith(QUEUES):
            is_merged = await merge_queue_record(self._client, record, self._fence)
            if is_merged:
                return

        put = self._client.put
        if record.ttl_ms is None:
            await put(record.key, record.value, fence=self._fence)
            return
        if record.lease in self._live_leases:
            with suppress(NoSuchLease, PermissionDenied):  # The lease has ended, or belongs to another user.
                await put(record.key, record.value, lease=record.lease, fence=self._fence)
                return

        # The key cannot join its lease, so it gets the time that the lease had left as its own TTL.
        ttl_ms = min(max(record.ttl_ms, TTL_MS_MIN), TTL_MS_MAX)
        await put(record.key, record.value, ttl=ttl_ms / 1000, fence=self._fence)


class _Reader:
    """Reads the input of `ostraka load` in a thread, so that a slow pipe does not delay the puts in flight."""

    def __init__(self) -> None:
        # `LoadResult` describes these attributes.
        self.problem: str | None = None
        self.is_native = False
        self.skipped = 0

    async def read(self, records: Iterator[Record]) -> AsyncIterator[Record]:
        """Yield records until the end of the file or the first malformed record, which sets `problem`."""
        while batch := await in_daemon_thread(lambda: self._batch(records)):
            for record in batch:
                yield record

    def _batch(self, records: Iterator[Record]) -> list[Record]:
        batch: list[Record] = []
        size = 0
        try:
            for record in records:
                # Without an expiry, such a key would hold its job, permit or barrier forever.
                if record.ttl_ms is None and is_holder_key(record.key):
                    self.skipped += 1
                    continue

                batch.append(record)
                size += record.size
                self.is_native |= record.is_native
                if len(batch) == BATCH_RECORDS or size >= BATCH_BYTES:
                    break
        except BadFile as error:
            self.problem = str(error)
        return batch


async def load_records(
    client: Client,
    file: BinaryIO,
    callers: int | None,
    clock: Clock,
    advance: Callable[[int], None],
    format: Format | None = None,
    fence: Fences = None,
    prefix: bytes = b"",
) -> LoadResult:
    """Store each key of the input `file` that starts with `prefix` in the cluster, and return the statistics.

    Raises the first error that retries did not resolve, with its line number.
    """
    records = (record for record in read_records(file, format, _note) if record.key.startswith(prefix))
    return await _put_records(client, records, callers, clock, advance, fence)


async def _put_records(
    client: Client,
    records: Iterator[Record],
    callers: int | None,
    clock: Clock,
    advance: Callable[[int], None],
    fence: Fences,
    live_leases: Container[int] = (),
) -> LoadResult:
    """Store records concurrently. Jobs come last, so that the load cannot overwrite the changes of their handlers."""
    began = clock.now()
    reader = _Reader()
    writer = _Writer(client, callers, clock, advance, fence, live_leases)
    try:
        with SpooledTemporaryFile(PENDING_BYTES_MAX) as file:
            jobs = DeferredJobs(file)
            await writer.put_all(reader.read(jobs.remove_from(records)))  # This pass also collects the jobs.
            await writer.put_all(reader.read(jobs.records()))
    except ExceptionGroup as group:
        raise group.exceptions[0] from None

    return LoadResult(
        records=writer.records,
        retries=writer.retries,
        seconds=clock.now() - began,
        problem=reader.problem,
        is_native=reader.is_native,
        expiring=writer.expiring,
        skipped=reader.skipped,
    )
