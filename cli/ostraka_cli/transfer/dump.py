"""The `dump` command, which exports keys and values in the format that `load` reads."""

import math
import os
import stat
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import BinaryIO, NamedTuple
lazy import asyncio

import click

from ostraka._protocol.recipe_keys import is_holder_key
from ostraka._util import presence
from ostraka.errors import PermissionDenied
from ostraka_cli.common.formats.records import UNKNOWN_TTL, encode_record, is_dump
from ostraka_cli.common.output.console import escape_json, note, warn
from ostraka_cli.common.output.files import is_stream, opened
from ostraka_cli.common.output.phrases import counted
from ostraka_cli.common.output.progress import progress
from ostraka_cli.common.parameters import PathType, at_option, optional_bytes
from ostraka_cli.common.session import Session, pass_session
from ostraka_cli.transfer import token_floor
from ostraka_cli.transfer.queue_records import OmittedJobs, recipe_prefixes
lazy from ostraka._core.calls.pacing import pacer_for
lazy from ostraka._core.calls.scan import wire_pages
lazy from ostraka._core.state.base import core_of
lazy from ostraka._protocol.pacing import growing
lazy from ostraka._protocol.position import Position
lazy from ostraka.aio import Client
lazy from ostraka.backup._hold import held_cut
lazy from ostraka.backup.model import TTL_MS_MAX
lazy from ostraka.v1.common_pb2 import KeyValue
lazy from ostraka_cli.common.interrupts import in_daemon_thread

TTL_READS_MAX = 128
"""The number of keys whose remaining time is read concurrently from a nearby cluster."""


class _Dumped(NamedTuple):
    """The result of writing a dump."""

    records: int
    unknown_expiries: int
    """The number of keys that had a TTL or a lease in the past, and are marked."""
    vanished: int
    """The number of expiring keys that were gone when their remaining time was read."""
    floor: int | None
    """The token floor, or None if the user may not read it."""


@click.command()
@click.argument("file", type=PathType(dir_okay=False, path_type=Path, allow_dash=True), default="-")
@click.option("--prefix", help="Export only the keys, queues and other recipes whose names have this prefix.")
@click.option(
    "--keep-ttl/--drop-ttl",
    default=True,
    help="Record the time that each key with a TTL or a lease has left, or export it as permanent. [default: keep]",
)
@at_option
@pass_session
def dump(session: Session, file: Path, prefix: str | None, keep_ttl: bool, at: datetime | None) -> None:
    """Export keys and values to FILE.

    Records are written in key order, to standard output if FILE is omitted. Each line is a JSON object such as
    {"key":"k","value":"v"}. Data that is not valid UTF-8 is written as key_base64 or value_base64 instead. Use `ostraka
    load` to import the file. Dumping the same permanent keys and values again produces an identical file.

    The dump is a consistent snapshot of one point in time, even if other clients write while it runs. The nodes keep
    that snapshot for up to 6 hours. The dump fails with exit code 4 if the snapshot is compacted, for example by
    `ostraka compact`. For a user without the permission backup or admin, that also happens if the dump takes longer
    than the nodes retain history.

    With --at, the keys are read from the cluster's history, which covers one hour by default. Loading that dump undoes
    a mistaken delete. Together with --prefix, the recipes are left out, because finished jobs would run again. The
    command then counts those jobs, and prints the prefix that exports them.

    Only the owner can read a new FILE. An existing one must be empty or a dump. It is replaced when the new dump is
    complete, and keeps its permissions. An empty dump does not replace one that has records. Symbolic links are
    followed. A pipe or device is written to directly.

    Leases and locks are not exported. The record of a key with a TTL or a lease has the field ttl_ms, and the key
    expires that long after it is loaded. The field is 0 if the key has expired or was deleted while the dump ran. With
    --at it is "unknown", because the history does not record when keys expire, and `ostraka load` does not recreate
    such keys.

    The token floor is written to FILE.token-floor. Keep that file with the dump: `ostraka load` uses it to keep fencing
    tokens increasing. If the dump goes to a pipe, the floor is printed on standard error instead.

    \b
    Examples:
      ostraka dump backup.jsonl
      ostraka dump | gzip > backup.jsonl.gz
      ostraka dump --prefix user/ users.jsonl
      ostraka dump --prefix orders/ --at 10m orders.jsonl
    """
    has_records = _has_records(file)
    key_prefix = optional_bytes(prefix)

    with opened(file, new_mode=0o600) as out:
        dumped = session.run(lambda client: _write_records(client, out, key_prefix, at, keep_ttl=keep_ttl))
        if not dumped.records and has_records:
            raise click.ClickException(
                f"no key was found, so the records in {file} were not replaced: check --prefix, --at and the "
                "endpoints, or delete the file first"
            )

        # The floor is replaced before the dump. After a crash in between, it is higher than necessary, which is safe.
        is_floor_stored = False
        if dumped.floor is not None and not is_stream(file):
            is_floor_stored = _store_floor(dumped.floor, token_floor.file_of(file))

    # `load` would take the floor of the replaced dump for this one's, although it may be too low.
    if not is_floor_stored and not is_stream(file):
        with suppress(OSError):
            token_floor.file_of(file).unlink()

    _report(dumped, is_floor_stored=is_floor_stored)


def _has_records(file: Path) -> bool:
    """Return whether `file` is a dump with records. Raises ClickException for other contents, such as a backup."""
    if is_stream(file) or not presence.exists(file):
        return False
    with file.open("rb") as existing:
        if is_dump(existing):
            return existing.tell() > 0
    raise click.ClickException(
        f"{file} exists and is not a dump, so it was not replaced: choose another name, or delete it first. To see "
        "the contents of a backup, use `ostraka backup query`."
    )


def _report(dumped: _Dumped, *, is_floor_stored: bool) -> None:
    """Print the warnings and the number of records on standard error."""
    if dumped.floor is None:
        warn("the dump has no token floor, because reading it needs the permission lock")
    elif dumped.floor and not is_floor_stored:
        note(f"To keep fencing tokens increasing, load this dump with --token-floor {dumped.floor}")

    if dumped.unknown_expiries:
        keys = counted(dumped.unknown_expiries, "key")
        warn(f"`ostraka load` will skip {keys} with a TTL or a lease, whose expiry only a backup records")
    if dumped.vanished:
        keys = counted(dumped.vanished, "key")
        warn(f"{keys} expired or disappeared during the dump, and will expire immediately once loaded")
    note(counted(dumped.records, "record"))


async def _write_records(
    client: Client, out: BinaryIO, prefix: bytes | None, at: datetime | None, *, keep_ttl: bool
) -> _Dumped:
    """Write the keys with a prefix as they are now, or as they were at the time `at`."""
    past = None if at is None else await client.position(at=at)
    prefixes = await _prefixes(client, prefix or b"", past)

    # Counting the keys takes time and is needed only for the progress bar.
    total = None
    if sys.stderr.isatty():
        total = sum([await client.count(prefix=each or None, revision=past) for each in prefixes])
    encode = _terminal_record if out.isatty() else encode_record
    ttl_reader = _TtlReader(client)

    records = 0
    unknown_expiries = 0
    vanished = 0
    with progress("dump", total, "records") as advance:
        async with held_cut(client, past, required=False) as hold:
            async for page in _pages(client, prefixes, hold.cut if past is None else past):
                # A holder key of a recipe, such as the claim of a job, gets no TTL, so that `load` skips it.
                leased = [kv.key for kv in page if keep_ttl and kv.lease and not is_holder_key(kv.key)]
                ttls: Mapping[bytes, int | str]
                if past is None:
                    ttls = await ttl_reader.remaining_ms(leased)
                else:
                    ttls = dict.fromkeys(leased, UNKNOWN_TTL)
                    unknown_expiries += len(leased)
                await _write(out, b"".join(encode(kv.key, kv.value, ttls.get(kv.key)) for kv in page))

                records += len(page)
                vanished += sum(ttl_ms == 0 for ttl_ms in ttls.values())
                advance(len(page))
    return _Dumped(records, unknown_expiries, vanished, await token_floor.of_cluster(client, prefix))


async def _prefixes(client: Client, prefix: bytes, past: Position | None) -> list[bytes]:
    """Return the key prefixes of a dump of `prefix`, in order. Report the recipes that they leave out."""
    if past is None:
        return sorted([prefix, *await _readable(client, recipe_prefixes(prefix))])

    omitted = OmittedJobs(prefix)
    for queues in await _readable(client, omitted.prefixes):
        async for row in client.range(prefix=queues, revision=past, keys_only=True):
            omitted.add(row.key)
    omitted.report("export")
    return [prefix]


async def _readable(client: Client, prefixes: Sequence[bytes]) -> Sequence[bytes]:
    """Return the prefixes of some recipes, or warn and return none if the user may not list them."""
    try:
        for prefix in prefixes:
            await client.range(prefix=prefix, limit=1, keys_only=True).page()
    except PermissionDenied as error:
        warn(f"the dump leaves out any queues and other recipes under this prefix: {error.why}")
        return ()
    return prefixes


async def _pages(client: Client, prefixes: Iterable[bytes], cut: Position) -> AsyncIterator[Sequence[KeyValue]]:
    for prefix in prefixes:
        async for page in wire_pages(client.range(prefix=prefix or None, revision=cut)):
            yield page


class _TtlReader:
    """Reads the time that keys have left, in paced batches of concurrent requests.

    Listing all leases would take fewer requests, but needs more than the permission to read these keys.
    """

    def __init__(self, client: Client) -> None:
        core = core_of(client)
        self._client = client
        self._pacer = pacer_for(lambda: core.caller, core.clock, core.timeout)
        self._batch_limit = growing(TTL_READS_MAX)

    async def remaining_ms(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Return the time that each key has left. It is 0 if the key is gone, and absent if it has become permanent."""
        remaining: dict[bytes, int] = {}
        unread = iter(keys)
        while batch := list(islice(unread, int(self._batch_limit.size))):
            ttls = await self._read_batch(batch)
            for key, seconds in zip(batch, ttls, strict=True):
                if seconds is None:
                    remaining[key] = 0
                elif seconds != math.inf:
                    remaining[key] = min(round(seconds * 1000), TTL_MS_MAX)
        return remaining

    async def _read_batch(self, keys: Sequence[bytes]) -> Sequence[float | None]:
        """Return the result of `Client.ttl` for each key, and let the pacer adjust the size of the next batch."""
        began = self._pacer.clock.now()
        ttls = await asyncio.gather(*map(self._client.ttl, keys))
        limit_and_usage = (self._batch_limit, len(keys))
        await self._pacer.after_batch(keys[-1], began, limit_and_usage)
        return ttls


async def _write(out: BinaryIO, data: bytes) -> None:
    """Write `data`. A pipe is written to in a thread, so that the hold is still renewed while its reader is slow."""

    def write_unbuffered() -> None:  # A blocked thread must not have the buffer's lock when the interpreter exits.
        left = memoryview(data)
        while left:
            written = os.write(out.fileno(), left)
            left = left[written:]

    if _is_pipe(out):
        await in_daemon_thread(write_unbuffered)
    else:
        out.write(data)


def _is_pipe(out: BinaryIO) -> bool:
    try:
        mode = os.fstat(out.fileno()).st_mode
    except OSError:  # The stream has no file descriptor.
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _store_floor(floor: int, file: Path) -> bool:
    """Write the lower bound for future fencing tokens to `file`, and return whether that succeeded.

    A failure is only a warning, because the dump itself is usable.
    """
    try:
        with opened(file) as out:
            out.write(b"%d\n" % floor)
    except click.ClickException:
        warn(f"cannot write {file}")
        return False
    return True


def _terminal_record(key: bytes, value: bytes, ttl_ms: int | str | None = None) -> bytes:
    """Encode a key and its value as a line of JSON for a terminal, with control characters escaped."""
    return escape_json(encode_record(key, value, ttl_ms))
