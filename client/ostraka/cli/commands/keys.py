"""The `put` and `del` commands."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, BinaryIO

import click

from ostraka.cli.commands.leases import ID
from ostraka.cli.commands.range import Span
from ostraka.cli.exits import Exit
from ostraka.cli.output.console import write, write_json, write_value
from ostraka.cli.output.documents import document, write_key_table
from ostraka.cli.output.progress import progress
from ostraka.cli.paths import File
from ostraka.cli.session import Failure, Session, global_options
from ostraka.cli.ttl import TimeToLive

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.values import DeleteResult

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
@click.option("--paged", is_flag=True, help="Delete a range of any size in pages. This is not atomic.")
@global_options
@click.pass_obj
def delete(
    session: Session, key: str | None, range_end: str | None, prefix: str | None, prev: bool, paged: bool
) -> None:
    """Delete KEY or a range of keys.

    The command prints the number of deleted keys. It is not an error if no key matches.

    The delete is atomic, even across shards, so each shard can delete at most about 20,000 small keys, or 16 MiB of
    data. A larger delete is rejected and deletes nothing.

    With --paged, the keys are deleted in ascending order, one page at a time, and a terminal shows the progress. Other
    clients can see a partly deleted range, and keys that they write meanwhile may remain. If the command stops early,
    the pages that it has deleted stay deleted, whatever the exit code. Run it again to delete the rest. With --json,
    the revision is that of the last page, or 0 if no key matched.

    \b
    Examples:
      ostraka del greeting
      ostraka del user/100 --range-end user/200
      ostraka del --prefix session/ --prev
      ostraka del --prefix logs/ --paged
    """
    if (key is None) == (prefix is None) or (range_end is not None and key is None):
        raise click.UsageError("specify exactly one of: KEY, KEY with --range-end, or --prefix")
    if "" in (key, range_end, prefix):
        # An empty prefix would delete every key, and most likely comes from an unset shell variable.
        raise click.UsageError("KEY, END and the prefix must not be empty")
    if paged and range_end is None and prefix is None:
        raise click.UsageError("--paged requires --range-end or --prefix")
    if paged and prev:
        raise click.UsageError("--paged cannot be combined with --prev; save the keys with `ostraka dump` first")
    span = Span(start=_bytes(key), end=_bytes(range_end), prefix=_bytes(prefix))
    result = session.run(lambda client: _delete_paged(client, span) if paged else _delete(client, span, prev))
    if session.json:
        before = {"prev": list(map(document, result.prev))} if prev else {}
        write_json({"deleted": result.deleted, "revision": result.revision} | before)
        return
    write(b"%d\n" % result.deleted)
    if result.prev:
        write_key_table(result.prev)


def _bytes(text: str | None) -> bytes | None:
    return None if text is None else os.fsencode(text)


async def _delete(client: Client, span: Span, prev: bool) -> DeleteResult:
    """Delete a key or range atomically. If a range is too large, the error suggests --paged."""
    from ostraka.errors import TooLarge

    try:
        return await client.delete(span["start"], span["end"], prefix=span["prefix"], prev=prev)
    except TooLarge as error:
        if span["end"] is None and span["prefix"] is None:
            raise
        option = "replace --prev with --paged" if prev else "add --paged"
        raise Failure(
            f"{error.what}: {error.why}. Nothing was deleted. To delete a large range in several steps, which is not "
            f"atomic, {option}.",
            Exit.REFUSED,
        ) from error


async def _delete_paged(client: Client, span: Span) -> DeleteResult:
    """Delete a range in pages. If it stops early, report how many keys are known to be deleted."""
    from ostraka._codec import key_range
    from ostraka.cli.commands.paged_delete import delete_in_pages
    from ostraka.values import DeleteResult

    deleted = revision = 0
    try:
        with progress("del", None, "keys", calls_per_update=1) as advance:
            async for page in delete_in_pages(client, *key_range(**span)):
                deleted, revision = deleted + page.deleted, page.revision
                advance(page.deleted)
    except BaseException:
        if deleted:
            click.echo(
                f"Stopped after deleting at least {deleted:,} keys; run the command again to delete the rest.", err=True
            )
        raise
    return DeleteResult(revision, deleted, ())
