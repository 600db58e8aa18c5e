"""The `range` command, which lists keys in order."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, TypedDict

import click

from ostraka.cli.output.console import write, write_json, write_key
from ostraka.cli.output.documents import document, write_key_table
from ostraka.cli.parameters import LIMIT, How, how, read_options
from ostraka.cli.session import Session, global_options

if TYPE_CHECKING:
    from ostraka._codec import SortBy
    from ostraka.aio import Client
    from ostraka.position import Position
    from ostraka.values import KeyValue

# Rows are printed in tables of this size, so that a long range uses bounded memory and output starts early.
TABLE_ROWS = 1000

SORTS = ("key", "version", "create", "mod", "value")


class Span(TypedDict):
    """The arguments that the SDK's `range` and `count` have in common."""

    start: bytes | None
    end: bytes | None
    prefix: bytes | None


@click.command("range")
@click.argument("start", required=False)
@click.argument("end", required=False)
@click.option("--prefix", help="List the keys with this prefix.")
@click.option("--limit", type=LIMIT, help="Maximum number of keys to list.")
@click.option("--keys-only", is_flag=True, help="Print only the keys, one per line.")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option(
    "--sort-by",
    type=click.Choice(SORTS, case_sensitive=False),
    default="key",
    show_default=True,
    help="Field to sort by.",
)
@click.option("--descending", is_flag=True, help="Sort in descending order.")
@read_options
@global_options
@click.pass_obj
def range_(
    session: Session,
    start: str | None,
    end: str | None,
    prefix: str | None,
    limit: int | None,
    keys_only: bool,
    count: bool,
    sort_by: SortBy,
    descending: bool,
    revision: int | Position | None,
    at: datetime | None,
    serializable: bool,
    max_staleness: timedelta | None,
) -> None:
    """List a range of keys with their values.

    The range extends from START (inclusive) to END (exclusive). Without END it extends to the last key, and without
    START it begins at the first key. Use --revision or --at to list an earlier state.

    The default output is a table in which unprintable bytes are shown as \\xNN. With --json, each key is printed as one
    line of JSON. However long the range is, the keys of each shard are read at a single point in time.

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
    if prefix is not None and start is not None:
        raise click.UsageError("--prefix cannot be combined with START or END")
    span = Span(start=_bytes(start), end=_bytes(end), prefix=_bytes(prefix))
    options = how(revision, at, serializable, max_staleness)
    show_range(session, span, options, limit, keys_only, count, sort_by, descending)


def show_range(
    session: Session,
    span: Span,
    how: How,
    limit: int | None,
    keys_only: bool,
    count: bool,
    sort_by: SortBy = "key",
    descending: bool = False,
) -> None:
    """Print the keys in `span`, or only their number if `count` is set."""
    if count:
        if limit or keys_only:
            raise click.UsageError("--count cannot be combined with --limit or --keys-only")
        total = session.run(lambda client: client.count(**span, **how))
        write_json({"count": total}) if session.json else write(b"%d\n" % total)
        return

    async def listing(client: Client) -> None:
        found = client.range(**span, **how, limit=limit, keys_only=keys_only, sort_by=sort_by, descending=descending)
        await _list(found, _printer(session.json, keys_only))

    session.run(listing)


def _bytes(text: str | None) -> bytes | None:
    return None if text is None else os.fsencode(text)


async def _list(found: AsyncIterator[KeyValue], show: Callable[[list[KeyValue]], None]) -> None:
    rows: list[KeyValue] = []
    async for kv in found:
        rows.append(kv)
        if len(rows) == TABLE_ROWS:
            show(rows)
            rows = []
    if rows:
        show(rows)


def _printer(json: bool, keys_only: bool) -> Callable[[list[KeyValue]], None]:
    def lines(rows: list[KeyValue]) -> None:
        for kv in rows:
            if json:
                write_json(document(kv, keys_only=keys_only))
            else:
                write_key(kv.key)

    return lines if json or keys_only else write_key_table
