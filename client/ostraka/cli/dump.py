"""`dump`: writes keys and values to a file that `load` takes."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import click

from ostraka.cli import paths
from ostraka.cli.output import harmless_json
from ostraka.cli.output_file import opened
from ostraka.cli.progress import progress
from ostraka.cli.records import encode_record, records_told
from ostraka.cli.session import Session, global_options

if TYPE_CHECKING:
    from ostraka.aio import Client


@click.command()
@click.argument("file", type=paths.Path(dir_okay=False, path_type=Path, allow_dash=True), default="-")
@click.option("--prefix", help="Only the keys that begin so.")
@global_options
@click.pass_obj
def dump(session: Session, file: Path, prefix: str | None) -> None:
    """Write every key and value to FILE.

    In key order; to standard output where no FILE is named. One record a line: {"key":"k","value":"v"}, with
    key_base64 or value_base64 instead for bytes that are not UTF-8. `ostraka load` takes it, and dumping the same keys
    and values again gives the same file bit for bit.

    A file appears under its name only once it is complete, keeps its mode, and is found through links. A pipe or a
    device is written into.

    A picture of one moment, however long it takes and whatever others write meanwhile. A dump that takes longer than
    the servers keep history fails with exit code 4.

    Leases and locks are not part of it. A key with a ttl or lease is dumped as any other, and never expires once it is
    loaded.

    \b
    Examples:
      ostraka dump backup.jsonl
      ostraka dump | gzip > backup.jsonl.gz
      ostraka dump --prefix user/ users.jsonl
    """
    wanted = os.fsencode(prefix) if prefix is not None else None

    async def dumping(client: Client, out: BinaryIO) -> int:
        # Counting the keys first takes a while, and only serves who is watching.
        total = await client.count(prefix=wanted) if sys.stderr.isatty() else None
        line_of = _shown_record if out.isatty() else encode_record
        records = 0
        with progress("dump", total, "records") as advance:
            async for kv in client.range(prefix=wanted, revision=await client.position()):
                out.write(line_of(kv.key, kv.value))
                records += 1
                advance(1)
        return records

    with opened(file) as out:
        records = session.run(lambda client: dumping(client, out))
    click.echo(records_told(records), err=True)


def _shown_record(key: bytes, value: bytes) -> bytes:
    """The same record, for a terminal."""
    return harmless_json(encode_record(key, value))
