"""The commands that find keys and their versions: `ls` and `history`."""

import os
import sys
from collections.abc import Sequence
from typing import Final

import click

from ostraka_cli.common.exits import Exit
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output.console import key_line, printable, write, write_json, write_table
from ostraka_cli.common.output.phrases import timestamp
from ostraka_cli.common.output.printer import Note, write_report
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka import KeyVersion, ListEntry
lazy from ostraka._aio.methods.browsing import version_walk
lazy from ostraka._protocol.browse.iterators import Items
lazy from ostraka.aio import Client

TABLE_ROWS: Final = 100
"""A history is printed in tables of this many rows, so that it uses bounded memory and its output starts early."""


@click.command()
@click.argument("prefix", default="")
@click.option("-d", "--delimiter", default="/", show_default=True, help="The text that separates the levels of a key.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Print at most N keys and folders.")
@pass_session
def ls(session: Session, prefix: str, delimiter: str, limit: int | None) -> None:
    """List one level of keys and folders.

    A folder stands for all keys that are equal up to the first delimiter after PREFIX. It is printed with that
    delimiter; pass it as PREFIX to list its contents. The keys in a folder are skipped, so their number does not
    matter. With access control, only the keys that you may read are listed.

    Each entry is one line, also with --json. It is not an error if no key matches.

    \b
    Examples:
      ostraka ls
      ostraka ls user/
      ostraka ls --delimiter : session:
    """
    if not delimiter:
        raise click.UsageError("--delimiter must not be empty; use `ostraka range --keys-only` to list all levels")

    async def print_entries(client: Client) -> None:
        is_terminal = sys.stdout.isatty()
        async for entry in client.ls(os.fsencode(prefix), delimiter=os.fsencode(delimiter), limit=limit):
            if session.json:
                write_json(_entry_document(entry))
            else:
                write(key_line(_escape_line_breaks(entry.key)))
            if is_terminal:
                sys.stdout.flush()

    session.run(print_entries)


@click.command()
@click.argument("key")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Print only the latest N versions.")
@pass_session
def history(session: Session, key: str, limit: int | None) -> None:
    """List the versions of KEY, newest first.

    The list includes deletes, and ends where the history has been compacted, by default after one hour. Times are
    approximate and in UTC. The time of a version that was written before the retained history is unknown.

    With --json, each version is one line. The exit code is 1 if no version is found.

    \b
    Examples:
      ostraka history greeting
      ostraka history greeting --limit 2 --json
    """
    key_bytes = os.fsencode(key)

    async def print_versions(client: Client) -> None:
        table: list[KeyVersion] = []
        is_continued = False
        walk = version_walk(client, key_bytes)

        # A full table is printed only when another row follows, so `table` ends up empty only if there is no version.
        async for key_version in Items(walk, limit):
            if len(table) == TABLE_ROWS:
                _print_versions(session, table, is_continued=is_continued)
                table = []
                is_continued = True
            table.append(key_version)
        if not table:
            raise Failure(f"the key {printable(key_bytes)} does not exist, and has no retained versions", Exit.ABSENT)

        _print_versions(session, table, is_continued=is_continued)
        if walk.compact_revision is not None:
            write_report([Note(f"The history before revision {walk.compact_revision} has been compacted.")])

    session.run(print_versions)


def _escape_line_breaks(key: bytes) -> bytes:
    """Keep a script from reading one key as several. Other bytes stay, so that it can pass the key to a command."""
    return key.replace(b"\n", rb"\x0a").replace(b"\r", rb"\x0d")


def _entry_document(entry: ListEntry) -> dict[str, object]:
    document: dict[str, object] = {**text_fields(key=entry.key), "is_folder": entry.is_folder}
    if entry.is_folder:
        return document
    lease = str(entry.lease) if entry.lease else None  # Many JSON parsers round integers above 2**53.
    return document | {"mod_revision": entry.mod_revision, "version": entry.version, "lease": lease}


def _print_versions(session: Session, key_versions: Sequence[KeyVersion], *, is_continued: bool) -> None:
    if session.json:
        for key_version in key_versions:
            write_json(_version_document(key_version))
    else:
        columns = "REVISION", "TIME", "KIND", "VERSION", "VALUE"
        rows = [_version_row(key_version) for key_version in key_versions]
        write_table(columns, rows, breakable=("VALUE",), is_continued=is_continued)


def _version_document(key_version: KeyVersion) -> dict[str, object]:
    kind = key_version.kind
    time = None if key_version.time is None else timestamp(key_version.time)
    value = text_fields(value=key_version.value) if kind == "put" else {}
    return {"kind": kind, **value, "revision": key_version.revision, "version": key_version.version, "time": time}


def _version_row(key_version: KeyVersion) -> tuple[object, ...]:
    time = "unknown" if key_version.time is None else timestamp(key_version.time)
    version_number = key_version.version or ""  # A delete has no number, which the SDK reports as 0.

    # The padding aligns the columns of successive tables.
    padded_time = time.ljust(len("YYYY-MM-DDThh:mm:ssZ"))
    padded_kind = key_version.kind.ljust(len("delete"))
    return key_version.revision, padded_time, padded_kind, version_number, printable(key_version.value)
