"""The `backup` commands that only read a file, and need no cluster: `verify`, `info` and `query`."""

import csv
import io
import math
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

import click

from ostraka._protocol.position import Position
from ostraka._util.clock import SystemWallClock
from ostraka._util.unix_time import timestamp
from ostraka.backup.errors import BackupDamaged, BackupFileError
from ostraka.v1.common_pb2 import Position as Wire
from ostraka_cli.backup.backup_input import (
    backup_argument,
    confirmation_text,
    cut_json,
    cut_options,
    described_range,
    missing_json,
    opened_backup,
    require_sqlite_utils,
    selected_cut,
    verify_with_progress,
    warn_if_stale,
)
from ostraka_cli.common.formats.records import METADATA_FIELDS, TTL_FIELD, UNKNOWN_TTL, text_field, text_fields
from ostraka_cli.common.output import phrases
from ostraka_cli.common.output.console import printable, warn, write, write_json, write_table
from ostraka_cli.common.output.phrases import counted
from ostraka_cli.common.output.printer import Report, Table
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.backup._lease_versions import leased_keys
lazy from ostraka.backup.model import Cut
lazy from ostraka.backup.query import InvalidQuery, Page, Value
lazy from ostraka.backup.query import query as run_query
lazy from ostraka.backup.reader import BackupReader

LISTED_CUTS = 10
LARGE_FILE_BYTES = 16 << 20
"""The size from which a query shows the progress of its verification."""

# Spreadsheets skip leading whitespace, and some accept the full-width forms of these signs.
_FORMULA_START = re.compile(r"\s*[-+=@\uff0d\uff0b\uff1d\uff20]")
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?", re.ASCII)


@click.command()
@backup_argument
@pass_session
def verify(session: Session, file: Path) -> None:
    """Check that a backup is complete and undamaged.

    The command reads all of FILE, or standard input for `-`, and compares the keys, leases, settings and description of
    every cut with the hashes that were recorded for it. It exits with code 2 if the file cannot be restored.
    If FILE is a directory of backups, the command checks the newest one.

    \b
    Examples:
      ostraka backup verify shop.db
      zcat shop.db.gz | ostraka backup verify -
    """
    try:
        with opened_backup(file) as backup:
            verify_with_progress(backup)
    except BackupFileError as error:
        session.print({"ok": False, "error": printable(str(error))}, ())
        raise
    cut = backup.latest
    warn_if_stale(cut)
    session.print(
        {"ok": True, "cuts": cut.number, "latest": cut_json(cut)},
        f"{printable(backup.name)} is intact: {counted(cut.number, 'cut')}; the latest was taken at "
        f"{timestamp(cut.time_ms)} and has {counted(cut.keys, 'key')} and {counted(cut.leases, 'lease')}, "
        f"{printable(confirmation_text(cut))}",
    )


@click.command()
@backup_argument
@cut_options
@click.option("--all", "lists_all", is_flag=True, help=f"List all cuts. [default: the last {LISTED_CUTS}]")
@pass_session
def info(session: Session, file: Path, at: datetime | None, cut: int | None, lists_all: bool) -> None:
    """Describe a backup and list its cuts.

    A cut is a state of the cluster that can be restored. Creating a backup records the first cut, and each update adds
    one. With --at or --cut, the command describes the cut that `ostraka restore` would use, and lists the cuts up to
    it. The keys are not read; `ostraka backup verify` checks them.

    \b
    Examples:
      ostraka backup info shop.db
      ostraka backup info shop.db --at 2h
      ostraka backup info shop.db --json | jq -r .selected.time
    """
    with opened_backup(file) as backup:
        selected = selected_cut(backup, at, cut)
        first = 1 if lists_all else max(1, selected.number - LISTED_CUTS + 1)
        last = backup.latest.number if lists_all else selected.number

        # The report and the document can share this iterator, because only the one that is printed is built.
        listed = map(backup.cut, range(first, last + 1))
        report = _info_report(backup, selected, listed, omitted=first - 1)
        session.print(lambda: _info_document(backup, selected, listed), report)


def _info_document(backup: BackupReader, selected: Cut, listed: Iterable[Cut]) -> dict[str, object]:
    shards = [
        text_fields(start=shard.start)
        | {"revision": shard.revision, "generation": shard.generation, "token_base": str(shard.token_base)}
        for shard in selected.shards
    ]

    # The position names its cluster, like one that the cluster itself has returned.
    wire = Wire(parts=selected.position.wire.parts, end=selected.position.wire.end)
    with suppress(ValueError):  # A file that another program has written may have any id.
        wire.cluster = int(backup.meta.get("cluster_id", ""), 16)
    details = {"position": str(Position(wire)), "shards": shards, "missing": missing_json(selected)}
    return {
        "format": backup.format,
        "file_bytes": backup.size_bytes,
        "verified": False,
        "source": backup.meta,
        "cuts": backup.latest.number,
        "selected": cut_json(selected) | details | {"settings": len(backup.settings(selected))},
        "listed": [cut_json(cut) for cut in listed],
    }


def _info_report(backup: BackupReader, selected: Cut, listed: Iterable[Cut], omitted: int) -> Report:
    age_s = (SystemWallClock().unix_ms() - selected.time_ms) // 1000
    age = f"{phrases.duration(age_s)} ago" if age_s >= 0 else "later than this machine's clock"
    kind = "all shards at one point in time" if selected.consistent else "stale: read from one node without a quorum"
    confirmation = confirmation_text(selected)
    if selected.confirmation.dissent:
        confirmation += f"; {selected.confirmation.dissent}"
    facts = [
        ("file", f"{backup.name} ({phrases.size(backup.size_bytes)}, format {backup.format})"),
        *((name.replace("_", " "), value) for name, value in backup.meta.items()),
        ("cut", f"{selected.number} of {backup.latest.number}"),
        ("time", f"{timestamp(selected.time_ms)} ({age})"),
        ("kind", kind),
        ("data", "not verified; run `ostraka backup verify` to check it"),
        ("rows", confirmation),
        ("keys", f"{selected.keys:,} ({phrases.size(selected.size_bytes)})"),
        ("leases", f"{selected.leases:,}"),
        ("shards", f"{len(selected.shards):,}"),
        ("settings", f"{len(backup.settings(selected)):,}"),
        *(("missing", described_range(start, end)) for start, end in selected.missing),
    ]
    width = max(len(name) for name, _ in facts)
    for name, value in facts:
        yield printable(f"{name:{width}}  {value}")

    rows = [(cut.number, timestamp(cut.time_ms), cut.keys, cut.changes, cut.leases) for cut in listed]
    yield ""
    yield Table(("CUT", "TIME", "KEYS", "CHANGES", "LEASES"), rows, breakable=())
    if omitted:
        yield f"Use --all to list {counted(omitted, 'earlier cut')} too."


@click.command()
@backup_argument
@click.argument("sql")
@click.option("--csv", "as_csv", is_flag=True, help="Print the result as CSV with a header row.")
@click.option("--raw", is_flag=True, help="With --csv, do not mark cells that a spreadsheet would run as formulas.")
@click.option("--no-verify", is_flag=True, help="Do not verify FILE first. A damaged file can then give wrong values.")
@click.option(
    "--param",
    "-p",
    "parameters",
    type=(str, str),
    multiple=True,
    metavar="NAME VALUE",
    help="Use the text VALUE for :NAME in the statement. The option can be repeated.",
)
@pass_session
def query(
    session: Session,
    file: Path,
    sql: str,
    as_csv: bool,
    raw: bool,
    no_verify: bool,
    parameters: tuple[tuple[str, str], ...],
) -> None:
    """Run a read-only SQL statement on a backup.

    A backup is a SQLite database. The statement can change neither FILE nor any other file. FILE is first checked
    as by `ostraka backup verify`, which reads all of it.

    \b
    Tables and views:
      kv_text   The keys of the latest cut, with keys and values as text.
      kv        The same rows as BLOBs, which never equal a 'text' literal.
      leases    The leases of the latest cut.
      cuts      The recorded cuts and their times.
      changes   The keys that each update put or deleted.
      versions  The keys of all cuts. A row exists from cut until until_cut.

    Values and parameters are not numbers, so `value > 10` is true for 9. Write `cast(value as integer) > 10` instead.

    With --json, each row is one line, and data that is not valid UTF-8 is encoded in base64 under NAME_base64. With
    --csv, text that starts with =, +, - or @ gets a leading apostrophe unless it is a number, so that a spreadsheet
    does not run it as a formula. A warning counts those cells. If a program such as `ostraka load` reads the output,
    add --raw, or use --json, which also preserves binary data.

    In a result that `ostraka load` accepts, --json marks each key that has a TTL or a lease with "ttl_ms":"unknown", so
    that a load does not make it permanent. CSV cannot mark them, so a warning counts them. To copy such keys with their
    expiry, use `ostraka load FILE --prefix PREFIX`.

    \b
    Examples:
      ostraka backup query shop.db "select key, value from kv_text where key like 'orders/%'"
      ostraka backup query shop.db "select * from changes where key = :key" -p key orders/17
      ostraka backup query shop.db "select key, value ->> 'total' as total from kv_text" --csv
    """
    if as_csv and session.json:
        raise click.UsageError("--csv and --json cannot be combined")
    if raw and not as_csv:
        raise click.UsageError("--raw needs --csv")
    require_sqlite_utils()

    with opened_backup(file) as backup:
        try:
            if not no_verify and backup.size_bytes >= LARGE_FILE_BYTES:
                verify_with_progress(backup)
            with closing(run_query(backup, sql, dict(parameters), verify=not no_verify)) as pages:
                if as_csv:
                    _write_csv(backup, pages, raw=raw)
                elif session.json:
                    _write_json_lines(backup, pages)
                else:
                    _write_tables(pages)
        except InvalidQuery as error:
            raise click.ClickException(printable(str(error))) from error
        except BackupDamaged as error:
            if no_verify:
                raise
            raise BackupDamaged(f"{error}. To query it anyway, add --no-verify") from error


def _write_tables(pages: Iterator[Page]) -> None:
    """Write each page as a table of its own, because aligning a large result would need all of it in memory."""
    for columns, rows in pages:
        write_table([printable(name) for name in columns], [[_escaped(value) for value in row] for row in rows])


def _escaped(value: Value) -> object:
    if isinstance(value, bytes):
        return printable(value)
    return "" if value is None else value


def _find_expiring(backup: BackupReader, page: Page) -> list[bool]:
    """Return for each row whether `ostraka load` would take it for a key that has a TTL or a lease in the backup."""
    if not {"key", "value"} <= set(page.columns) <= {"key", "value", *METADATA_FIELDS}:
        return [False] * len(page.rows)

    keys = [row[page.columns.index("key")] for row in page.rows]
    with backup.transaction() as connection:
        leased = leased_keys(connection, (key for key in keys if isinstance(key, bytes)))
    return [key in leased for key in keys]


def _write_csv(backup: BackupReader, pages: Iterator[Page], *, raw: bool) -> None:
    is_terminal = sys.stdout.isatty()
    marked_cells = 0
    expiring_keys = 0

    def cell(value: Value) -> object:
        nonlocal marked_cells
        if not isinstance(value, bytes):
            return value
        text = printable(value) if is_terminal else value.decode(errors="surrogateescape")
        if raw or not _FORMULA_START.match(text) or _NUMBER.fullmatch(text):
            return text
        marked_cells += 1
        return f"'{text}"

    for number, page in enumerate(pages):
        expiring_keys += sum(_find_expiring(backup, page))
        text = io.StringIO()
        writer = csv.writer(text)
        if number == 0:
            writer.writerow(cell(name.encode()) for name in page.columns)
        writer.writerows(map(cell, row) for row in page.rows)
        write(text.getvalue().encode(errors="surrogateescape"))

    if marked_cells:
        warn(
            f"added a leading apostrophe to {counted(marked_cells, 'cell')} that a spreadsheet would run as a formula; "
            "for the exact values, as `ostraka load` needs them, add --raw or use --json"
        )
    if expiring_keys:
        warn(
            f"CSV does not record the TTL or the lease of {counted(expiring_keys, 'key')}, which `ostraka load` would "
            "make permanent; to keep the expiry, load the backup itself with --prefix"
        )


def _write_json_lines(backup: BackupReader, pages: Iterator[Page]) -> None:
    for page in pages:
        names = _distinct(page.columns)
        for row, is_expiring in zip(page.rows, _find_expiring(backup, page), strict=True):
            fields = dict(map(_json_field, names, row, strict=False))
            write_json(fields | {TTL_FIELD: UNKNOWN_TTL} if is_expiring else fields)


def _json_field(name: str, value: Value) -> tuple[str, object]:
    if isinstance(value, bytes):
        return text_field(name, value)
    if isinstance(value, float) and math.isinf(value):  # JSON has no infinity.
        return name, str(value)
    return name, value


def _distinct(columns: list[str]) -> list[str]:
    """Append a number to each repeated column name, as in `key` and `key_2`, so that no JSON field hides another."""
    names: list[str] = []
    for column in columns:
        name = column
        number = 1
        # A numbered name must also differ from the names of the later columns.
        while name in names or (name != column and name in columns):
            number += 1
            name = f"{column}_{number}"
        names.append(name)
    return names
