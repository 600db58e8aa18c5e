"""The commands that read and write keys: `put`, `get`, `range` and `del`."""

import os
from collections.abc import Callable, Container, Sequence
from functools import partial
from itertools import batched
from typing import Any, BinaryIO, TypedDict, Unpack
lazy import asyncio

import click

from ostraka_cli.common.exits import Exit
from ostraka_cli.common.fences import Fences, fence_option
from ostraka_cli.common.output.console import key_line, note, value_line, write_json
from ostraka_cli.common.output.key_values import document, key_table
from ostraka_cli.common.output.printer import write_report
from ostraka_cli.common.output.progress import progress
from ostraka_cli.common.parameters import (
    LEASE_ID,
    ReadOptions,
    TimeToLive,
    check_read_options,
    check_selection,
    optional_bytes,
    read_options,
    read_value,
    stacked,
    value_parameters,
)
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka._core.calls.paged_delete import delete_in_pages
lazy from ostraka._core.calls.scan import wire_pages
lazy from ostraka._protocol.codec import SortBy, key_range, key_values
lazy from ostraka._protocol.values import DeleteResult, KeyValue
lazy from ostraka.aio import Client
lazy from ostraka.errors import TooLarge

TABLE_ROWS = 1000
"""A range is printed in tables of this many rows, so that it uses bounded memory and its output starts early."""

CONCURRENT_READS = 128

SORTS = ("key", "version", "create", "mod", "value")


class Span(TypedDict):
    """The arguments with which the SDK's methods select a range of keys."""

    start: bytes | None
    end: bytes | None
    prefix: bytes | None


def _span(start: str | None, end: str | None, prefix: str | None) -> Span:
    return Span(start=optional_bytes(start), end=optional_bytes(end), prefix=optional_bytes(prefix))


listing_options = stacked(
    click.option("--prefix", help="List the keys with this prefix."),
    click.option("--limit", type=click.IntRange(1, 2**64 - 1), help="Maximum number of keys to list."),
    click.option("--keys-only", is_flag=True, help="Print only the keys, one per line."),
    click.option("--count", is_flag=True, help="Print only the number of keys."),
)


def _condition_options[Command: Callable[..., object]](verb: str) -> Callable[[Command], Command]:
    return stacked(
        click.option(
            "--if-value",
            metavar="TEXT",
            callback=lambda context, parameter, text: optional_bytes(text),
            help=f"{verb} only if KEY exists and has exactly this value.",
        ),
        click.option(
            "--if-revision",
            type=click.IntRange(1, 2**64 - 1),
            metavar="REVISION",
            help=f"{verb} only if KEY was last changed at this revision, which `ostraka get --json` shows as "
            "mod_revision.",
        ),
    )


def _condition(*, if_absent: bool = False, if_value: bytes | None, if_revision: int | None) -> dict[str, Any]:
    """Return the condition that was given, if any, as a keyword argument for the SDK."""
    options = {"if_absent": if_absent or None, "if_value": if_value, "if_revision": if_revision}
    given = {name: value for name, value in options.items() if value is not None}
    if len(given) > 1:
        raise click.UsageError(
            f"{' and '.join(map(_option_name, given))} cannot be combined; use `ostraka txn` for several conditions"
        )
    return given


def _option_name(argument: str) -> str:
    return "--" + argument.replace("_", "-")


def _require_applied(session: Session, condition: dict[str, Any], is_applied: bool) -> None:
    """End a `put` or `del` with exit code 8 if its condition was false."""
    if not is_applied:
        session.print({"applied": False}, ())
        (name,) = condition
        raise Failure(f"the condition {_option_name(name)} was false; nothing was changed", Exit.CONDITION_FALSE)


@click.command()
@click.argument("key")
@value_parameters
@click.option("--prev", is_flag=True, help="Also print the previous value.")
@click.option(
    "--ttl", type=TimeToLive(), metavar="SECONDS", help="Delete the key after this duration, such as 90 or 30min."
)
@click.option(
    "--lease", type=LEASE_ID, metavar="ID", help="Attach the key to this lease. The key is deleted when the lease ends."
)
@click.option("--keep-ttl", is_flag=True, help="Keep the key's current expiry or lease.")
@click.option("--if-absent", is_flag=True, help="Write only if KEY does not exist.")
@_condition_options("Write")
@fence_option
@pass_session
def put(
    session: Session,
    key: str,
    value: str | None,
    file: BinaryIO | None,
    prev: bool,
    ttl: float | None,
    lease: int | None,
    keep_ttl: bool,
    fence: Fences,
    **conditions: Any,
) -> None:
    """Set KEY to VALUE.

    The command prints the revision of the write. If VALUE is -, the value is read from standard input, including any
    trailing newline. The key becomes permanent unless you pass --ttl, --lease or --keep-ttl.

    If a condition such as --if-absent is false, nothing is written and the exit code is 8.

    \b
    Examples:
      ostraka put greeting hello
      date | ostraka put today -
      ostraka put logo --file logo.png
      ostraka put counter 2 --prev
      ostraka put session/7 ada --ttl 30min
      ostraka put session/7 grace --keep-ttl
      ostraka put owner ada --if-absent
      ostraka put door open --if-value shut
      ostraka put temperature -- -5
    """
    if ttl is not None and lease is not None:
        raise click.UsageError("--ttl and --lease cannot be combined, because a lease has its own TTL")
    if keep_ttl and (ttl is not None or lease is not None):
        raise click.UsageError("--keep-ttl cannot be combined with --ttl or --lease, which set a new expiry")

    condition = _condition(**conditions)
    data = read_value(value, file)
    result = session.run(
        lambda client: client.put(
            os.fsencode(key), data, prev=prev, ttl=ttl, lease=lease, keep_ttl=keep_ttl, fence=fence, **condition
        )
    )
    _require_applied(session, condition, result.applied)

    fields: dict[str, object] = {"applied": True} if condition else {}
    fields["revision"] = result.revision
    lines = [b"revision %d\n" % result.revision]
    if prev and result.prev:
        fields["prev"] = document(result.prev)
        lines.append(b"before: " + value_line(result.prev.value))
    elif prev:
        fields["prev"] = None
        lines.append(b"the key is new\n")
    session.print(fields, lines)


@click.command()
@click.argument("key", required=False)
@click.argument("more", nargs=-1)
@click.option("--range-end", metavar="END", help="List the keys from KEY (inclusive) to END (exclusive).")
@listing_options
@read_options
@pass_session
def get(
    session: Session,
    key: str | None,
    more: tuple[str, ...],
    range_end: str | None,
    prefix: str | None,
    limit: int | None,
    keys_only: bool,
    count: bool,
    **read: Unpack[ReadOptions],
) -> Exit:
    """Print the current or a past value of KEY.

    The value is printed unchanged, followed by a newline. On a terminal, control characters are shown as escapes such
    as \\x1b. If the key does not exist, the command prints nothing and exits with code 1.

    With MORE keys, --range-end or --prefix, the command prints a table of keys, as `ostraka range` does. Keys that you
    name are listed in your order. Those that do not exist are left out, and the exit code is then 1. The result is one
    snapshot, unless you allow stale data.

    \b
    Examples:
      ostraka get greeting
      ostraka get greeting --json
      ostraka get user/1 user/7 user/9
      ostraka get lock/owner || echo nobody
      ostraka get greeting --at 10m
      ostraka get greeting --revision 41
      ostraka get greeting --max-staleness 5s
      ostraka get --prefix user/ --keys-only
      ostraka get --prefix user/ --count --at 2026-03-01T12:00
    """
    check_selection(key, range_end, prefix)
    if range_end == "":
        raise click.UsageError(
            "--range-end must not be empty; use `ostraka range --start KEY` to list all keys from KEY on"
        )
    if limit is not None and prefix is None and range_end is None:
        raise click.UsageError("--limit requires --range-end or --prefix")
    check_read_options(read)

    if key is not None and more:
        if count or range_end is not None:
            raise click.UsageError("several keys cannot be combined with --range-end or --count")
        return _show_keys(session, [key, *more], read, keys_only)

    if count and key is not None and range_end is None:
        range_end = key + "\0"  # This range contains only KEY.
    if key is None or range_end is not None:
        _show_range(session, _span(key, range_end, prefix), read, limit=limit, keys_only=keys_only, count=count)
        return Exit.OK

    found = session.run(lambda client: client.read(os.fsencode(key), **read))
    kv = found.kv
    if kv is None:
        return Exit.ABSENT
    fields = document(kv, keys_only=keys_only, expires=bool(found.lease))
    session.print(fields, [key_line(kv.key) if keys_only else value_line(kv.value)])
    return Exit.OK


def _show_keys(session: Session, keys: list[str], read: ReadOptions, keys_only: bool) -> Exit:
    """Print those of `keys` that exist, and return the exit code."""

    async def reading(client: Client) -> tuple[list[KeyValue], set[bytes]]:
        rows = [kv for kv in await client.get_many(map(os.fsencode, keys), **read) if kv is not None]
        return rows, await _expiring(client, rows, read) if session.json and not keys_only else set()

    rows, expiring = session.run(reading)
    _show_rows(session, rows, expiring, keys_only)
    return Exit.OK if len(rows) == len(keys) else Exit.ABSENT


async def _expiring(client: Client, rows: Sequence[KeyValue], read: ReadOptions) -> set[bytes]:
    """Return the keys that have a TTL or a lease, which `get_many` does not report, or that have disappeared since."""
    expiring: set[bytes] = set()
    for batch in batched((kv.key for kv in rows), CONCURRENT_READS, strict=False):
        results = await asyncio.gather(*(client.read(key, **read) for key in batch))
        expiring.update(key for key, found in zip(batch, results, strict=True) if found.lease or found.kv is None)
    return expiring


def _show_rows(session: Session, rows: list[KeyValue], expiring: Container[bytes], keys_only: bool) -> None:
    """Print keys as one line of JSON each, as plain keys, or as a table."""
    if session.json:
        for kv in rows:
            write_json(document(kv, keys_only=keys_only, expires=kv.key in expiring))
    elif rows:
        write_report([key_line(kv.key) for kv in rows] if keys_only else [key_table(rows)])


@click.command("range")
@click.argument("start", required=False)
@click.argument("end", required=False)
@click.option("--start", "first_key", metavar="KEY", help="List all keys from this key on.")
@listing_options
@click.option(
    "--sort-by",
    type=click.Choice(SORTS, case_sensitive=False),
    default="key",
    show_default=True,
    help="Field to sort by.",
)
@click.option("--descending", is_flag=True, help="Sort in descending order.")
@read_options
@pass_session
def range_(
    session: Session,
    start: str | None,
    end: str | None,
    first_key: str | None,
    prefix: str | None,
    limit: int | None,
    keys_only: bool,
    count: bool,
    sort_by: SortBy,
    descending: bool,
    **read: Unpack[ReadOptions],
) -> None:
    """List a range of keys with their values.

    The range extends from START (inclusive) to END (exclusive). Without them, --start and --prefix, it has all keys.
    Use --revision or --at to list an earlier state.

    The default output is a table in which unprintable bytes are shown as \\xNN. With --json, each key is printed as one
    line of JSON. A key with a TTL or a lease then has the field "ttl_ms":"unknown", so that `ostraka load` does not
    make it permanent. However long the range is, its keys are one snapshot.

    \b
    Examples:
      ostraka range
      ostraka range user/100 user/200
      ostraka range --prefix user/ --limit 10
      ostraka range --prefix user/ --keys-only
      ostraka range --prefix user/ --count
      ostraka range --prefix user/ --json | jq -r .value
      ostraka range --prefix user/ --at 1h30m
      ostraka range --sort-by mod --descending --limit 10
    """
    if sum(each is not None for each in (start, first_key, prefix)) > 1:
        raise click.UsageError("pass only one of START and END, --start and --prefix")
    if start is not None and end is None:
        raise click.UsageError("START without END is ambiguous: use --prefix, or --start for all keys from there on")
    check_read_options(read)
    _show_range(
        session,
        _span(first_key if start is None else start, end, prefix),
        read,
        limit=limit,
        keys_only=keys_only,
        count=count,
        sort_by=sort_by,
        descending=descending,
    )


def _show_range(
    session: Session,
    span: Span,
    read: ReadOptions,
    *,
    limit: int | None,
    keys_only: bool,
    count: bool,
    sort_by: SortBy = "key",
    descending: bool = False,
) -> None:
    """Print the keys in the key range `span`, or only their number if `count` is set."""
    if count:
        if limit or keys_only:
            raise click.UsageError("--count cannot be combined with --limit or --keys-only")
        total = session.run(lambda client: client.count(**span, **read))
        session.print({"count": total}, str(total))
        return

    async def listing(client: Client) -> None:
        rows: list[KeyValue] = []
        expiring: set[bytes] = set()
        scan = client.range(**span, **read, limit=limit, keys_only=keys_only, sort_by=sort_by, descending=descending)
        async for page in wire_pages(scan):
            for stored, kv in zip(page, key_values(page), strict=True):
                rows.append(kv)
                if stored.lease:
                    expiring.add(kv.key)
                if len(rows) == TABLE_ROWS:
                    _show_rows(session, rows, expiring, keys_only)
                    rows.clear()
                    expiring.clear()
        _show_rows(session, rows, expiring, keys_only)

    session.run(listing)


@click.command("del")
@click.argument("key", required=False)
@click.option("--range-end", metavar="END", help="Delete the keys from KEY (inclusive) to END (exclusive).")
@click.option("--prefix", help="Delete the keys with this prefix.")
@click.option("--prev", is_flag=True, help="Also print the deleted keys and values, in the format of `ostraka range`.")
@click.option("--paged", is_flag=True, help="Delete a range of any size in pages. This is not atomic.")
@_condition_options("Delete")
@fence_option
@pass_session
def delete(
    session: Session,
    key: str | None,
    range_end: str | None,
    prefix: str | None,
    prev: bool,
    paged: bool,
    fence: Fences,
    **conditions: Any,
) -> None:
    """Delete KEY or a range of keys.

    The command prints the number of deleted keys. It is not an error if no key matches. If the condition --if-value or
    --if-revision is false, which includes a missing KEY, nothing is deleted and the exit code is 8.

    The delete is atomic, even across shards, so each shard can delete at most 300,000 keys. A larger delete is
    rejected and deletes nothing.

    With --paged, the keys are deleted in ascending order, one page at a time, and a terminal shows the progress. Other
    clients can see a partly deleted range, and keys that they write meanwhile may remain. If the command stops early,
    the pages that it has deleted stay deleted, whatever the exit code. Run it again to delete the rest. With --json,
    the revision is that of the last page, or 0 if no key matched.

    \b
    Examples:
      ostraka del greeting
      ostraka del owner --if-value ada
      ostraka del user/100 --range-end user/200
      ostraka del --prefix session/ --prev
      ostraka del --prefix logs/ --paged
    """
    check_selection(key, range_end, prefix)
    if "" in (key, range_end, prefix):
        # An empty prefix would delete every key, and most likely comes from an unset shell variable.
        raise click.UsageError("KEY, --range-end and --prefix must not be empty; check for an unset shell variable")
    if paged and range_end is None and prefix is None:
        raise click.UsageError("--paged requires --range-end or --prefix")
    if paged and prev:
        raise click.UsageError("--paged cannot be combined with --prev; save the keys with `ostraka dump` first")
    condition = _condition(**conditions)
    if condition and (range_end is not None or prefix is not None):
        raise click.UsageError("--if-value and --if-revision apply to one KEY; use `ostraka txn` for a range")

    span = _span(key, range_end, prefix)
    if paged:
        result = session.run(lambda client: _delete_paged(client, span, fence))
    else:
        result = session.run(lambda client: _delete(client, span, prev, fence, condition))
    _require_applied(session, condition, result.applied)

    fields: dict[str, object] = {"applied": True} if condition else {}
    fields["deleted"] = result.deleted
    fields["revision"] = result.revision
    if prev:
        fields["prev"] = list(map(document, result.prev))
    table = [key_table(result.prev)] if result.prev else []
    session.print(fields, [b"%d\n" % result.deleted, *table])


async def _delete(client: Client, span: Span, prev: bool, fence: Fences, condition: dict[str, Any]) -> DeleteResult:
    """Delete a key or range atomically. If a range is too large, the error suggests --paged."""
    try:
        return await client.delete(
            span["start"], end=span["end"], prefix=span["prefix"], prev=prev, fence=fence, **condition
        )
    except TooLarge as error:
        if span["end"] is None and span["prefix"] is None:
            raise
        option = "replace --prev with --paged" if prev else "add --paged"
        raise Failure(
            f"{error.what}: {error.why}. Nothing was deleted. To delete a large range in several steps, which is not "
            f"atomic, {option}.",
            Exit.REFUSED,
        ) from error


async def _delete_paged(client: Client, span: Span, fence: Fences) -> DeleteResult:
    """Delete a range in pages. If it stops early, report how many keys are known to be deleted."""
    deleted = 0
    try:
        with progress("del", None, "keys", calls_per_update=1) as advance:

            def count(keys: int) -> None:
                nonlocal deleted
                deleted += keys
                advance(keys)

            return await delete_in_pages(client.range, partial(client.delete, fence=fence), *key_range(**span), count)
    except BaseException:
        if deleted:
            note(f"Stopped after deleting at least {deleted:,} keys; run the command again to delete the rest.")
        raise
