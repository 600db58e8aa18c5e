"""The `get` command, which reads one key or a range of keys."""

from __future__ import annotations

import os
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

import click

from ostraka.cli.commands.range import Span, show_range
from ostraka.cli.exits import Exit
from ostraka.cli.output.console import write_json, write_key, write_value
from ostraka.cli.output.documents import document
from ostraka.cli.parameters import LIMIT, how, read_options
from ostraka.cli.session import Session, global_options

if TYPE_CHECKING:
    from ostraka.position import Position


@click.command()
@click.argument("key", required=False)
@click.option("--range-end", metavar="END", help="List the keys from KEY (inclusive) to END (exclusive).")
@click.option("--prefix", help="List the keys with this prefix.")
@click.option("--limit", type=LIMIT, help="Maximum number of keys to list.")
@click.option("--keys-only", is_flag=True, help="Print only the keys, one per line.")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@read_options
@global_options
@click.pass_obj
def get(
    session: Session,
    key: str | None,
    range_end: str | None,
    prefix: str | None,
    limit: int | None,
    keys_only: bool,
    count: bool,
    revision: int | Position | None,
    at: datetime | None,
    serializable: bool,
    max_staleness: timedelta | None,
) -> Exit:
    """Print the current or a past value of KEY.

    The value is printed unchanged, followed by a newline. On a terminal, control characters are shown as escapes such
    as \\x1b. If the key does not exist, the command prints nothing and exits with code 1.

    With --range-end or --prefix, the command prints a table of keys, as `ostraka range` does.

    \b
    Examples:
      ostraka get greeting
      ostraka get greeting --json
      ostraka get lock/owner || echo nobody
      ostraka get greeting --at 10m
      ostraka get greeting --revision 41
      ostraka get greeting --max-staleness 5s
      ostraka get --prefix user/ --keys-only
      ostraka get --prefix user/ --count --at 2026-03-01T12:00
    """
    if (key is None) == (prefix is None) or (range_end is not None and key is None):
        raise click.UsageError("specify exactly one of: KEY, KEY with --range-end, or --prefix")
    if range_end == "":
        raise click.UsageError("END must not be empty; use `ostraka range KEY` to list all keys starting at KEY")
    if limit is not None and prefix is None and range_end is None:
        raise click.UsageError("--limit requires --range-end or --prefix")
    options = how(revision, at, serializable, max_staleness)
    if prefix is not None:
        show_range(session, Span(start=None, end=None, prefix=os.fsencode(prefix)), options, limit, keys_only, count)
        return Exit.OK
    name = os.fsencode(key or "")
    if range_end is not None or count:
        end = name + b"\0" if range_end is None else os.fsencode(range_end)  # The range contains only KEY.
        show_range(session, Span(start=name, end=end, prefix=None), options, limit, keys_only, count)
        return Exit.OK
    kv = session.run(lambda client: client.get(name, **options))
    if kv is None:
        return Exit.ABSENT
    if session.json:
        write_json(document(kv, keys_only=keys_only))
    else:
        write_key(kv.key) if keys_only else write_value(kv.value)
    return Exit.OK
