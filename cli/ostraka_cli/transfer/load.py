"""The `load` command, which imports the records of a file with many concurrent writes.

Both kinds of input become an iterator of records, which `store_records` sends through one pipeline:

    text or backup -> DeferredJobs -> _Reader (a thread) -> Writer (batches by shard) -> cluster

A regular file is first read completely, so that a malformed one changes nothing.
`DeferredJobs` sets the jobs of work queues aside, and a second pass writes them after all other keys.
Before any put, the load may raise the *token floor*, which all later fencing tokens of the cluster exceed.
"""

import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any, BinaryIO, get_args

import click

from ostraka._protocol.recipe_keys import is_holder_key
from ostraka._util import presence
from ostraka._util.clock import BootClock, Clock
from ostraka._util.unix_time import timestamp
from ostraka.backup import _source as source
from ostraka.backup._database import ETCD_MAGIC, ETCD_SNAPSHOT, MAGIC
from ostraka.backup.model import Cut
from ostraka.backup.reader import BackupReader
from ostraka.errors import PermissionDenied
from ostraka_cli.backup.backup_input import cut_options, selected_cut, verify_with_progress, warn_if_stale
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.fences import Fences, fence_option
from ostraka_cli.common.formats.input import Input, peek, regular_offset
from ostraka_cli.common.formats.reader import Format, Record, read_records
from ostraka_cli.common.formats.records import BadFile
from ostraka_cli.common.interrupts import in_daemon_thread
from ostraka_cli.common.output.console import note, printable
from ostraka_cli.common.output.files import is_stream
from ostraka_cli.common.output.phrases import counted
from ostraka_cli.common.output.progress import progress
from ostraka_cli.common.parameters import FileType
from ostraka_cli.common.session import Failure, Session, pass_session
from ostraka_cli.transfer import token_floor
from ostraka_cli.transfer.backup_records import backup_keys, backup_records, require_prefix
from ostraka_cli.transfer.load_ledger import Ledger, Omission
from ostraka_cli.transfer.load_writer import CALLERS, PENDING_BYTES_MAX, WriteOptions, Writer
from ostraka_cli.transfer.queue_records import DeferredJobs, OmittedJobs
lazy from ostraka.aio import Client

# The limits on one page of the reader thread.
PAGE_RECORDS = 1024
PAGE_BYTES = 1 << 20

_SPREADSHEET = "open it in a spreadsheet program, and save as CSV UTF-8"
_COMPRESSED = "compressed: unpack it, for example with `{} FILE | ostraka load`"
OTHER_FILES = {
    ETCD_MAGIC: ETCD_SNAPSHOT,
    b"PK\x03\x04": f"a workbook (.xlsx or .ods) or another ZIP archive: {_SPREADSHEET}",
    b"\xd0\xcf\x11\xe0": f"a workbook (.xls) or another Office document: {_SPREADSHEET}",
    b"\x1f\x8b": _COMPRESSED.format("gzip -dc"),
    b"\x28\xb5\x2f\xfd": _COMPRESSED.format("zstd -dc"),
    b"\xfd7zXZ": _COMPRESSED.format("xz -dc"),
}
"""Describes the files that users pass by mistake, by their first bytes."""

OMISSION_LABELS = {Omission.CONFLICT: "has another value", Omission.UNKNOWN_EXPIRY: "unknown expiry"}


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The statistics of one run of `ostraka load`, and the input error that stopped it, if any."""

    records: int
    """The number of records that were stored, or whose key already had their value."""
    retries: int
    seconds: float
    problem: str | None = None
    """The location and description of the first malformed record, if any. No later record was loaded."""
    is_native: bool = False
    """Whether the input had records in the format of `ostraka dump`."""
    expiring: int = 0
    """The number of keys that were stored with a lease or a TTL."""
    skipped: int = 0
    """The number of holder keys of recipes that were not stored, because they would never have expired."""
    conflicts: int = 0
    """The number of keys that were left unchanged, because they have another value."""
    unknown_expiries: int = 0
    """The number of keys that were not stored, because the input does not record when they expire."""
    cut: int | None = None
    """The number of the cut that was loaded, if the input was a backup."""


@click.command()
@click.argument("file", type=FileType("rb"), default="-")
@click.option("--overwrite", is_flag=True, help="Replace keys that have another value.")
@click.option("--drop-ttl", is_flag=True, help="Make all keys permanent, even if they had a TTL or a lease.")
@click.option(
    "--callers",
    type=click.IntRange(1, 10_000),
    default=CALLERS,
    show_default=True,
    help="Maximum number of records in flight. The default grows if the cluster is distant.",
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
    help="Import only the keys with this prefix. Queues are left out, because finished jobs would run again.",
)
@cut_options
@fence_option
@pass_session
def load(
    session: Session,
    file: BinaryIO,
    at: datetime | None,
    cut: int | None,
    callers: int,
    fence: Fences,
    overwrite: bool,
    **options: Any,
) -> None:
    """Import keys and values from FILE.

    FILE is a backup or the output of `ostraka dump`, or has one of the other formats below. If FILE is omitted,
    standard input is read. If a key occurs more than once, its last value is kept.

    Keys that already exist are not changed. If any of them has another value, the command loads the rest, lists those
    keys on standard error, and exits with code 8. With --overwrite, it replaces them, and needs no permission to read.

    If the input does not record when a key's TTL or lease ends, the key keeps its current expiry. If it no longer
    exists, it is listed in the same way, because it would never expire. That affects `dump --at`, `range --json` and
    the exports of etcd. With --drop-ttl, it is loaded as a permanent key.

    \b
    Formats:
      json    {"key":"k","value":"v"} objects, in sequence or in an array. Use
              key_base64 or value_base64 for data that is not valid UTF-8.
              The output of `ostraka range --json` is also accepted. A key with
              the field ttl_ms expires that long after it is loaded.
      csv     A header row must name the columns key (or key_base64) and value
              (or value_base64).
      etcd    The output of `etcdctl get --prefix "" -w json`.
              The keys do not get the prefix of the etcd API; to load keys for
              etcd's clients, use `ostraka etcd import`.
      consul  The output of `consul kv export`. Flags are ignored.

    A regular file is checked completely before anything is written. A pipe is loaded up to its first malformed record.

    A backup is always detected automatically, and is verified before anything is written. Its keys get new revisions,
    and keys that it lacks are not deleted. A key that had a lease is attached to that lease if it still exists, and
    otherwise expires after the time that the lease had left. Loading a whole backup of another cluster raises the token
    floor. To recreate a cluster with its revisions, use `ostraka restore` instead. The command fails if the cut has no
    key with the --prefix.

    The claims of running jobs, and the holders and waiters of semaphores, read-write locks and barriers, are skipped
    unless the input records their expiry, as a backup does. Those jobs are then delivered again. Jobs are written after
    all other keys, and a job that already exists is not changed. The counter of a job id or a token is never lowered.
    With --prefix, the command counts the jobs in the queues whose names have that prefix, and prints the prefix that
    loads them.

    A write is retried after a temporary error, even if its outcome is unknown. With --overwrite, it may therefore
    increase the key's version twice. A load is not atomic: if it stops early, some records are already stored. Run it
    again from the beginning. With --fence, the load stops when the lock is lost, and no record is written after that.

    \b
    Examples:
      ostraka load backup.jsonl
      zcat backup.jsonl.gz | ostraka load --callers 1000
      ostraka load shop.db --prefix orders/ --at 2h
      ostraka load prices.csv --overwrite
      etcdctl get --prefix "" -w json | ostraka load
      consul kv export | ostraka load --format consul
    """
    is_default = click.get_current_context().get_parameter_source("callers") is click.core.ParameterSource.DEFAULT
    writing = WriteOptions(None if is_default else callers, fence, overwrite)

    offset = regular_offset(file)
    head, stream = peek(file, max(map(len, [MAGIC, *OTHER_FILES])))
    for magic, description in OTHER_FILES.items():
        if head.startswith(magic):
            raise click.ClickException(f"the input is {description}")

    is_backup = head.startswith(MAGIC)
    run = _Load(session, file, stream, offset, writing, **options)
    if not is_backup and (at is not None or cut is not None):
        raise click.UsageError(f"--at and --cut select a cut of a backup, but {_instead_of_backup(stream)}")
    try:
        done = run.load_backup(at, cut) if is_backup else run.load_text()
    except Failure as failure:
        if isinstance(failure.__cause__, PermissionDenied) and not overwrite:
            hint = "Without --overwrite, a load needs the permission read as well as write."
            raise Failure(f"{failure.message}\n{hint}", failure.code) from failure
        raise
    _report(session, done, run.prefix)


def _report(session: Session, done: LoadResult, prefix: bytes) -> None:
    """Print the statistics of a load. Raises ClickException unless it has loaded every record."""
    rate = round(done.records / done.seconds) if done.seconds else 0
    summary = {
        "records": done.records,
        "repeated": done.retries,
        "seconds": round(done.seconds, 3),
        "records_per_second": rate,
        "conflicts": done.conflicts,
        "unknown_expiries": done.unknown_expiries,
    }
    if done.cut:
        summary["cut"] = done.cut
    retries = f", {done.retries} repeated" if done.retries else ""
    session.print(summary, f"{counted(done.records, 'record')} in {done.seconds:.1f} s ({rate:,} per second){retries}")

    if done.skipped:
        note(f"Skipped {counted(done.skipped, 'key')} that would have held a job, a permit or a barrier forever.")
    if done.problem is not None:
        outcome = f"the load stopped after {counted(done.records, 'record')}" if done.records else "nothing was loaded"
        raise click.ClickException(f"{done.problem}; {outcome}")
    if done.conflicts or done.unknown_expiries:
        raise Failure(_omissions(done), Exit.CONDITION_FALSE)
    if not done.records and not done.skipped:
        origin = f"cut {done.cut}" if done.cut else "the input"
        selection = f" with the prefix '{printable(prefix)}'" if prefix else ""
        note(f"warning: nothing was loaded, because {origin} has no records{selection}")


def _omissions(done: LoadResult) -> str:
    """Describe the keys that were not loaded, and how to load them."""
    lines = ["the keys listed above were not loaded."]
    if done.conflicts:
        lines.append(f"To replace the other value of {counted(done.conflicts, 'key')}, load again with --overwrite.")
    if done.unknown_expiries:
        keys = counted(done.unknown_expiries, "key")
        lines.append(
            f"The input does not record the expiry of {keys} that had a TTL or a lease. Load a backup instead, or "
            "load again with --drop-ttl to make all keys permanent."
        )
    return "\n".join(lines)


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
    offset: int | None
    """The offset at which the contents of a regular `file` start, or None if they can be read only once."""
    writing: WriteOptions
    format: Format | None
    floor: int | None
    """The value of --token-floor. With None the input determines the floor, and with 0 the tokens stay unchanged."""
    prefix: bytes
    drop_ttl: bool

    def load_text(self) -> LoadResult:
        """Load a dump, a CSV file or an export of another system."""
        path = self._path()
        floor = self.floor
        if floor is None and path:
            floor = token_floor.read(path)

        stream = self.stream
        size = None
        if self.offset is not None:
            size = os.fstat(self.file.fileno()).st_size - self.offset
            if problem := self._first_problem(size):
                return LoadResult(records=0, retries=0, seconds=0, problem=problem)
            os.lseek(self.file.fileno(), self.offset, os.SEEK_SET)
            stream = self.file

        omitted = OmittedJobs(self.prefix)

        def selected() -> Iterator[Record]:
            for record in read_records(stream, self.format, note):
                if record.key.startswith(self.prefix):
                    yield record
                else:
                    omitted.add(record.key)

        async def loading(client: Client) -> LoadResult:
            if floor:
                await token_floor.apply(client, floor, required=self.floor is not None)
            with progress("load", size, "bytes") as advance:
                return await self._store(client, selected(), self.writing, advance)

        done = self.session.run(loading)
        omitted.report("load")
        if floor is None and done.is_native:
            note(token_floor.UNKNOWN)
        return done

    def _first_problem(self, size: int) -> str | None:
        """Read the whole text, which has `size` bytes, and describe its first malformed record, if any."""
        checked_bytes = 0
        with progress("check", size, "bytes") as advance:
            try:
                for record in read_records(self.stream, self.format, lambda warning: None):
                    advance(record.end - checked_bytes)
                    checked_bytes = record.end
            except BadFile as error:
                return str(error)
        return None

    def load_backup(self, at: datetime | None, cut_number: int | None) -> LoadResult:
        """Verify a backup, and load the cut that --at or --cut selects."""
        path = self._path()
        is_file = path is not None and not is_stream(path)
        name = str(path or "the input")
        with BackupReader(name) if is_file else BackupReader.from_stream(self.stream, name) as backup:
            cut = selected_cut(backup, at, cut_number)
            note(f"Using cut {cut.number} of {backup.latest.number}, taken at {timestamp(cut.time_ms)}.")
            verify_with_progress(backup)
            warn_if_stale(cut)
            omitted = OmittedJobs(self.prefix)
            for key in backup_keys(backup, cut, omitted.prefixes):
                omitted.add(key)
            omitted.report("load")
            if self.prefix:
                require_prefix(backup, cut, self.prefix)
            done = self.session.run(lambda client: self._load_cut(client, backup, cut))
        if done.expiring:
            note(f"{counted(done.expiring, 'key')} had a lease in the backup, and will expire.")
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
            return await self._store(client, records, replace(self.writing, live_leases=live_leases), advance)

    async def _store(
        self, client: Client, records: Iterator[Record], writing: WriteOptions, advance: Callable[[int], None]
    ) -> LoadResult:
        if self.drop_ttl:
            records = (replace(record, ttl_ms=None, lease=0, has_unknown_expiry=False) for record in records)
        return await store_records(client, records, writing, BootClock(), advance)

    def _path(self) -> Path | None:
        """Return the path of the input, or None if its name is not that of a regular file."""
        name = self.file.name
        return Path(name) if isinstance(name, str) and presence.is_file(name) else None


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
    except PermissionDenied:
        return {info.lease for info in await client.leases()}


class _Reader:
    """Reads the input of `ostraka load` in a thread, so that a slow pipe does not delay the puts in flight."""

    def __init__(self) -> None:
        # `LoadResult` describes these attributes.
        self.problem: str | None = None
        self.is_native = False
        self.skipped = 0

    async def pages(self, records: Iterator[Record]) -> AsyncIterator[list[Record]]:
        """Yield records until the end of the file or the first malformed record, which sets `problem`."""
        while page := await in_daemon_thread(lambda: self._page(records)):
            yield page

    def _page(self, records: Iterator[Record]) -> list[Record]:
        page: list[Record] = []
        size = 0
        try:
            for record in records:
                # Without an expiry, such a key would hold its job, permit or barrier forever.
                if record.ttl_ms is None and is_holder_key(record.key):
                    self.skipped += 1
                    continue

                page.append(record)
                size += record.size
                self.is_native |= record.is_native
                if len(page) == PAGE_RECORDS or size >= PAGE_BYTES:
                    break
        except BadFile as error:
            self.problem = str(error)
        return page


async def store_records(
    client: Client, records: Iterator[Record], options: WriteOptions, clock: Clock, advance: Callable[[int], None]
) -> LoadResult:
    """Store records concurrently, list the keys that were left out on standard error, and return the statistics.

    Raises the first error that retries did not resolve, with the line number or the key of its record.
    """
    began = clock.now()
    reader = _Reader()
    with closing(Ledger()) as ledger, SpooledTemporaryFile(PENDING_BYTES_MAX) as file:
        # Jobs come last, so that the load cannot overwrite the changes of their handlers.
        writer = Writer(client, options, ledger, clock, advance)
        jobs = DeferredJobs(file)
        await writer.write_all(reader.pages(jobs.remove_from(records)))
        await writer.write_all(reader.pages(jobs.records()))
        seconds = clock.now() - began

        omitted: Counter[Omission] = Counter()
        for reason, label in OMISSION_LABELS.items():
            for key in ledger.omitted(reason):
                note(f"{label}: {printable(key)}")
                omitted[reason] += 1

    return LoadResult(
        records=writer.store.records,
        retries=writer.store.retries,
        seconds=seconds,
        problem=reader.problem,
        is_native=reader.is_native,
        expiring=writer.store.expiring,
        skipped=reader.skipped,
        conflicts=omitted[Omission.CONFLICT],
        unknown_expiries=omitted[Omission.UNKNOWN_EXPIRY],
    )
