"""The `dump` command, which exports keys and values in the format that `load` reads."""

from __future__ import annotations

import math
import os
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

import click

from ostraka._shared.recipe_keys import is_holder_key
from ostraka.cli.formats import token_floor
from ostraka.cli.formats.records import encode_record
from ostraka.cli.output.console import escape_json, warn
from ostraka.cli.output.files import is_stream, opened
from ostraka.cli.output.phrases import counted
from ostraka.cli.output.progress import progress
from ostraka.cli.parameters import PathType, at_option, optional_bytes
from ostraka.cli.session import Session, pass_session

if TYPE_CHECKING:
    from ostraka.aio import Client

TTL_READS_MAX = 128
"""The number of keys whose remaining time is read concurrently from a nearby cluster."""


class _Dumped(NamedTuple):
    """The result of writing a dump."""

    records: int
    expiring: int
    """The number of keys that have a TTL or a lease."""
    vanished: int
    """The number of expiring keys that were gone when their remaining time was read."""
    floor: int | None
    """The token floor, or None if the user may not read it."""


@click.command()
@click.argument("file", type=PathType(dir_okay=False, path_type=Path, allow_dash=True), default="-")
@click.option("--prefix", help="Export only the keys with this prefix.")
@click.option("--keep-ttl", is_flag=True, help="Record the time that each key with a TTL or a lease has left.")
@at_option
@pass_session
def dump(session: Session, file: Path, prefix: str | None, keep_ttl: bool, at: datetime | None) -> None:
    """Export keys and values to FILE.

    Records are written in key order, to standard output if FILE is omitted. Each line is a JSON object such as
    {"key":"k","value":"v"}. Data that is not valid UTF-8 is written as key_base64 or value_base64 instead. Use `ostraka
    load` to import the file. Dumping the same keys and values again produces an identical file.

    The dump is a consistent snapshot of one point in time, even if other clients write while it runs. The nodes keep
    that snapshot for up to 6 hours. The dump fails with exit code 4 if the snapshot is compacted, for example by
    `ostraka compact`. Before the upgrade to 0.3, that also happens if it takes longer than the nodes retain history.
    The same applies to a user without the permission backup or admin.

    With --at, the keys are read from the cluster's history, which covers one hour by default. Loading that dump undoes
    a mistaken delete. A cross-shard transaction that committed at about that time may be only partly included.

    A regular file is replaced only when the dump is complete, and keeps its permissions. Symbolic links are followed. A
    pipe or device is written to directly.

    Leases and locks are not exported. By default, a key with a TTL or a lease does not expire after it is loaded, and a
    warning counts these keys. With --keep-ttl, its record gets the field ttl_ms, and the key expires that long after it
    is loaded. The field is 0 if the key has expired or was deleted while the dump ran. Loading such a file needs the
    command line of 0.6 or later.

    The token floor is written to FILE.token-floor. Keep that file with the dump: `ostraka load` uses it to keep fencing
    tokens increasing. If the dump goes to a pipe, the floor is printed on standard error instead.

    \b
    Examples:
      ostraka dump backup.jsonl
      ostraka dump | gzip > backup.jsonl.gz
      ostraka dump --prefix user/ users.jsonl
      ostraka dump --prefix orders/ --at 10m orders.jsonl
    """
    if keep_ttl and at is not None:
        raise click.UsageError(
            "--keep-ttl cannot be used with --at, because the history does not record when keys expire: "
            "omit one of them, or load a backup instead"
        )

    key_prefix = optional_bytes(prefix)

    with opened(file) as out:
        dumped = session.run(lambda client: _write_records(client, out, key_prefix, at, keep_ttl=keep_ttl))

        # The floor is replaced before the dump. After a crash in between, it is higher than necessary, which is safe.
        is_floor_stored = False
        if dumped.floor is not None and not is_stream(file):
            is_floor_stored = _store_floor(dumped.floor, token_floor.file_of(file))

    # `load` would take the floor of the replaced dump for this one's, although it may be too low.
    if not is_floor_stored and not is_stream(file):
        with suppress(OSError):
            token_floor.file_of(file).unlink()

    _report(dumped, is_floor_stored=is_floor_stored, keep_ttl=keep_ttl, is_past=at is not None)


def _report(dumped: _Dumped, *, is_floor_stored: bool, keep_ttl: bool, is_past: bool) -> None:
    """Print the warnings and the number of records on standard error."""
    if dumped.floor is None:
        warn("the dump has no token floor, because reading it needs the permission lock")
    elif dumped.floor and not is_floor_stored:
        click.echo(f"To keep fencing tokens increasing, load this dump with --token-floor {dumped.floor}", err=True)

    if dumped.expiring and not keep_ttl:
        keys = counted(dumped.expiring, "key")
        remedy = "load a backup instead" if is_past else "dump with --keep-ttl"
        warn(f"{keys} with a TTL or a lease will never expire once loaded; to avoid that, {remedy}")
    if dumped.vanished:
        keys = counted(dumped.vanished, "key")
        warn(f"{keys} expired or disappeared during the dump, and will expire immediately once loaded")
    click.echo(counted(dumped.records, "record"), err=True)


async def _write_records(
    client: Client, out: BinaryIO, prefix: bytes | None, at: datetime | None, *, keep_ttl: bool
) -> _Dumped:
    """Write the keys with a prefix as they are now, or as they were at the time `at`."""
    from ostraka._calls.scan import wire_pages
    from ostraka.backup.hold import held_cut

    past = None if at is None else await client.position(at=at)

    # Counting the keys takes time and is needed only for the progress bar.
    total = await client.count(prefix=prefix, revision=past) if sys.stderr.isatty() else None
    encode = _terminal_record if out.isatty() else encode_record
    ttl_reader = _TtlReader(client)

    records = 0
    expiring = 0
    vanished = 0
    with progress("dump", total, "records") as advance:
        async with held_cut(client, past, required=False) as hold:
            scan = client.range(prefix=prefix, revision=hold.cut if past is None else past)
            async for page in wire_pages(scan):
                # A holder key of a recipe, such as the claim of a job, gets no TTL, so that `load` skips it.
                leased = [kv.key for kv in page if kv.lease and not is_holder_key(kv.key)]
                ttls = await ttl_reader.remaining_ms(leased) if keep_ttl else {}
                await _write(out, b"".join(encode(kv.key, kv.value, ttls.get(kv.key)) for kv in page))

                records += len(page)
                expiring += len(leased)
                vanished += sum(ttl_ms == 0 for ttl_ms in ttls.values())
                advance(len(page))
    return _Dumped(records, expiring, vanished, await token_floor.of_cluster(client, prefix))


class _TtlReader:
    """Reads the time that keys have left, in paced batches of concurrent requests.

    Listing all leases would take fewer requests, but needs more than the permission to read these keys.
    """

    def __init__(self, client: Client) -> None:
        from ostraka._calls.pacing import pacer_for
        from ostraka._client.base import core_of
        from ostraka._shared.pacing import growing

        core = core_of(client)
        self._client = client
        self._pacer = pacer_for(lambda: core.caller, core.clock, core.timeout)
        self._batch_limit = growing(TTL_READS_MAX)

    async def remaining_ms(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Return the time that each key has left. It is 0 if the key is gone, and absent if it has become permanent."""
        from ostraka.backup.model import TTL_MS_MAX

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
        import asyncio

        began = self._pacer.clock.now()
        ttls = await asyncio.gather(*map(self._client.ttl, keys))
        limit_and_usage = (self._batch_limit, len(keys))
        await self._pacer.after_batch(keys[-1], began, limit_and_usage)
        return ttls


async def _write(out: BinaryIO, data: bytes) -> None:
    """Write `data`. A pipe is written to in a thread, so that the hold is still renewed while its reader is slow."""
    from ostraka.cli.interrupts import in_daemon_thread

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


def _terminal_record(key: bytes, value: bytes, ttl_ms: int | None = None) -> bytes:
    """Encode a key and its value as a line of JSON for a terminal, with control characters escaped."""
    return escape_json(encode_record(key, value, ttl_ms))
