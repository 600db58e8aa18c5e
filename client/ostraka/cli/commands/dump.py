"""The `dump` command, which exports keys and values in the format that `load` reads."""

from __future__ import annotations

import os
import stat
import sys
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import click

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

CHUNK_BYTES = 256 << 10
"""The amount of output that is collected before it is written."""


@click.command()
@click.argument("file", type=PathType(dir_okay=False, path_type=Path, allow_dash=True), default="-")
@click.option("--prefix", help="Export only the keys with this prefix.")
@at_option
@pass_session
def dump(session: Session, file: Path, prefix: str | None, at: datetime | None) -> None:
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

    Leases and locks are not exported. A key with a TTL or a lease is exported like any other key, and does not expire
    after it is loaded.

    The token floor is written to FILE.token-floor. Keep that file with the dump: `ostraka load` uses it to keep fencing
    tokens increasing. If the dump goes to a pipe, the floor is printed on standard error instead.

    \b
    Examples:
      ostraka dump backup.jsonl
      ostraka dump | gzip > backup.jsonl.gz
      ostraka dump --prefix user/ users.jsonl
      ostraka dump --prefix orders/ --at 10m orders.jsonl
    """
    from ostraka.backup.hold import held_cut

    key_prefix = optional_bytes(prefix)

    async def dumping(client: Client, out: BinaryIO) -> tuple[int, int | None]:
        past = None if at is None else await client.position(at=at)

        # Counting the keys takes time and is needed only for the progress bar.
        total = await client.count(prefix=key_prefix, revision=past) if sys.stderr.isatty() else None
        encode = _terminal_record if out.isatty() else encode_record
        records, chunk = 0, bytearray()
        with progress("dump", total, "records") as advance:
            async with held_cut(client, past, required=False) as hold:
                async for kv in client.range(prefix=key_prefix, revision=hold.cut if past is None else past):
                    chunk += encode(kv.key, kv.value)
                    records += 1
                    advance(1)
                    if len(chunk) >= CHUNK_BYTES:
                        await _write(out, chunk)
                        chunk = bytearray()
            await _write(out, chunk)
        return records, await token_floor.of_cluster(client, key_prefix)

    with opened(file) as out:
        records, floor = session.run(lambda client: dumping(client, out))
        # The floor is replaced before the dump. After a crash in between, it is higher than necessary, which is safe.
        is_stored = floor is not None and not is_stream(file) and _store_floor(floor, token_floor.file_of(file))
    if floor is None:
        warn("the dump has no token floor, because reading it needs the permission lock")
    elif floor and not is_stored:
        click.echo(f"To keep fencing tokens increasing, load this dump with --token-floor {floor}", err=True)
    click.echo(counted(records, "record"), err=True)


async def _write(out: BinaryIO, data: bytearray) -> None:
    """Write `data`. A pipe is written to in a thread, so that the hold is still renewed while its reader is slow."""
    from ostraka.cli.interrupts import in_daemon_thread

    def write_unbuffered() -> None:  # A blocked thread must not have the buffer's lock when the interpreter exits.
        left = memoryview(data)
        while left:
            left = left[os.write(out.fileno(), left) :]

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


def _terminal_record(key: bytes, value: bytes) -> bytes:
    """Encode a key and its value as a line of JSON for a terminal, with control characters escaped."""
    return escape_json(encode_record(key, value))
