"""The `put` and `del` commands."""

from __future__ import annotations

import os
import sys
from typing import BinaryIO

import click

from ostraka.cli.key_values import document, write_key_table
from ostraka.cli.leases import ID
from ostraka.cli.output import write, write_json, write_value
from ostraka.cli.paths import File
from ostraka.cli.session import Session, global_options
from ostraka.cli.ttl import TimeToLive

VALUE_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a message to a node. The node's own limit, `limits.value_bytes_max`, is lower."""


@click.command()
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", type=File("rb"), help="Use the exact contents of this file as the value.")
@click.option("--prev", is_flag=True, help="Also print the previous value.")
@click.option(
    "--ttl", type=TimeToLive(), metavar="SECONDS", help="Delete the key after this duration, such as 90 or 30min."
)
@click.option(
    "--lease", type=ID, metavar="ID", help="Attach the key to this lease. The key is deleted when the lease ends."
)
@global_options
@click.pass_obj
def put(
    session: Session,
    key: str,
    value: str | None,
    file: BinaryIO | None,
    prev: bool,
    ttl: float | None,
    lease: int | None,
) -> None:
    """Set KEY to VALUE.

    The command prints the revision of the write. If VALUE is -, the value is read from standard input, including any
    trailing newline.

    \b
    Examples:
      ostraka put greeting hello
      date | ostraka put today -
      ostraka put logo --file logo.png
      ostraka put counter 2 --prev
      ostraka put session/7 ada --ttl 30min
      ostraka put temperature -- -5
    """
    if (value is None) == (file is None):
        raise click.UsageError("specify either VALUE or --file")
    if ttl is not None and lease is not None:
        raise click.UsageError("--ttl and --lease cannot be combined, because a lease has its own TTL")
    source = file or (sys.stdin.buffer if value == "-" else None)
    data = _whole(source) if source else os.fsencode(value or "")
    result = session.run(lambda client: client.put(os.fsencode(key), data, prev=prev, ttl=ttl, lease=lease))
    if session.json:
        before = {"prev": document(result.prev) if result.prev else None} if prev else {}
        write_json({"revision": result.revision} | before)
        return
    write(b"revision %d\n" % result.revision)
    if prev and result.prev:
        write(b"before: ")
        write_value(result.prev.value)
    elif prev:
        write(b"the key is new\n")


def _whole(file: BinaryIO) -> bytes:
    """Read a value from `file`. A file that exceeds the maximum size is rejected without being read to its end."""
    data = file.read(VALUE_BYTES_MAX + 1)
    if len(data) > VALUE_BYTES_MAX:
        raise click.UsageError(
            f"the value is larger than {VALUE_BYTES_MAX >> 20} MiB, which no node accepts; split it across several keys"
        )
    return data


@click.command("del")
@click.argument("key", required=False)
@click.option("--range-end", metavar="END", help="Delete the keys from KEY (inclusive) to END (exclusive).")
@click.option("--prefix", help="Delete the keys with this prefix.")
@click.option("--prev", is_flag=True, help="Also print the deleted keys and values, in the format of `ostraka range`.")
@global_options
@click.pass_obj
def delete(session: Session, key: str | None, range_end: str | None, prefix: str | None, prev: bool) -> None:
    """Delete KEY or a range of keys.

    The command prints the number of deleted keys. It is not an error if no key matches.

    The delete is atomic, even across shards, so its size is limited to about 20,000 keys of 128 bytes per shard. A
    larger delete is rejected and deletes nothing. In that case, delete several smaller ranges.

    \b
    Examples:
      ostraka del greeting
      ostraka del user/100 --range-end user/200
      ostraka del --prefix session/ --prev
    """
    if (key is None) == (prefix is None) or (range_end is not None and key is None):
        raise click.UsageError("specify exactly one of: KEY, KEY with --range-end, or --prefix")
    if "" in (key, range_end, prefix):
        # An empty prefix would delete every key, and most likely comes from an unset shell variable.
        raise click.UsageError("KEY, END and the prefix must not be empty")
    if prefix is not None:
        result = session.run(lambda client: client.delete(prefix=os.fsencode(prefix), prev=prev))
    else:
        end = os.fsencode(range_end) if range_end is not None else None
        result = session.run(lambda client: client.delete(os.fsencode(key or ""), end, prev=prev))
    if session.json:
        before = {"prev": list(map(document, result.prev))} if prev else {}
        write_json({"deleted": result.deleted, "revision": result.revision} | before)
        return
    write(b"%d\n" % result.deleted)
    if result.prev:
        write_key_table(result.prev)
