"""The argument and options with which a command opens a backup file and selects one of its cuts."""

import os
import sys
from datetime import datetime
from pathlib import Path

import click

from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._util import presence
from ostraka._util.extras import unable_to_write_backups
from ostraka._util.unix_time import timestamp, unix_ms_of
from ostraka.backup._schema import hash_text
from ostraka.backup.model import Cut
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import stored_rows, verify
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output.console import note, printable, warn
from ostraka_cli.common.output.files import is_stream
from ostraka_cli.common.output.progress import progress
from ostraka_cli.common.parameters import PathType, moment, stacked
from ostraka_cli.common.session import Failure
lazy from ostraka_cli.backup.rotation.locations import Directory

backup_argument = click.argument("file", type=PathType(path_type=Path, allow_dash=True))
"""Passes `file` to a command, which hands it to `opened_backup`."""

cut_options = stacked(
    click.option(
        "--at",
        callback=lambda context, parameter, text: None if text is None else moment(text),
        metavar="MOMENT",
        help="Use the backup's last cut at or before this time: a duration ago (10m, 1h30m) or a timestamp "
        "(2026-03-01T12:00, in local time unless it ends in Z or an offset such as +01:00).",
    ),
    click.option(
        "--cut",
        type=click.IntRange(min=1),
        metavar="NUMBER",
        help="Use the backup's cut with this number; `ostraka backup info` lists the cuts. [default: the latest]",
    ),
)
"""Passes `at` and `cut` to a command, which hands them to `selected_cut`."""


def require_sqlite_utils() -> None:
    """End the command with an explanation if sqlite-utils is not installed."""
    problem = unable_to_write_backups()
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)


def opened_backup(file: Path) -> BackupReader:
    """Open a backup for a `with` statement.

    A pipe, or `-` for standard input, is copied to a temporary file. A directory stands for its newest backup.
    """
    if str(file) == "-":
        if sys.stdin.isatty():
            raise click.UsageError("standard input is a terminal; pipe a backup into the command, or pass its path")
        return BackupReader.from_stream(sys.stdin.buffer)
    if presence.is_dir(file):
        file = Directory(file).latest_file()
        note(f"Using the newest backup, {printable(os.fsencode(file))}.")
    elif is_stream(file):
        with file.open("rb") as stream:
            return BackupReader.from_stream(stream, str(file))
    return BackupReader(file)


def selected_cut(backup: BackupReader, at: datetime | None, cut: int | None) -> Cut:
    """Return the cut that the `cut_options` select. Raises NoSuchCut if the backup does not have it."""
    if at is not None and cut is not None:
        raise click.UsageError("--at and --cut cannot be combined")
    return backup.cut(cut, None if at is None else unix_ms_of(at))


def verify_with_progress(backup: BackupReader) -> None:
    """Verify all cuts of a backup, with a progress bar on a terminal. Raises BackupDamaged."""
    # Counting the rows takes time and is needed only for the progress bar.
    total = stored_rows(backup) if sys.stderr.isatty() else None
    with progress("verify", total, "rows", calls_per_update=1) as advance:
        verify(backup, advance)


def warn_if_stale(cut: Cut) -> None:
    """Print a warning if a cut is not consistent or a replica has contradicted it, and one for each missing range."""
    dissent = cut.confirmation.dissent
    if dissent:
        warn(f"the replicas differed at cut {cut.number}: {printable(dissent)}; run `ostraka check`")
    if not cut.consistent:
        warn(
            f"cut {cut.number} was read from one node without a quorum, so it may lack recent writes and "
            "contain partial transactions"
        )
    for start, end in cut.missing:
        warn(f"cut {cut.number} lacks {described_range(start, end)}")


def confirmation_text(cut: Cut) -> str:
    """Say whether a second replica has confirmed the rows of a cut."""
    if cut.confirmation.is_confirmed:
        return "confirmed by a second replica"
    return f"not confirmed by a second replica ({cut.confirmation.reason})"


def cut_json(cut: Cut, **details: object) -> dict[str, object]:
    """Return a cut as JSON. The `details` precede the fields that say whether a second replica has confirmed it."""
    is_confirmed, reason, dissent = cut.confirmation
    return {
        "cut": cut.number,
        "time": timestamp(cut.time_ms),
        "time_ms": cut.time_ms,
        "consistent": cut.consistent,
        "keys": cut.keys,
        "size_bytes": cut.size_bytes,
        "leases": cut.leases,
        "changes": cut.changes,
        "row_hash": hash_text(cut.row_hash),
        **details,
        "confirmed": is_confirmed,
        "unconfirmed_reason": reason or None,
        "dissent": dissent or None,
    }


def missing_json(cut: Cut) -> list[dict[str, str]]:
    """Return the key ranges that a stale cut lacks, as JSON."""
    return [text_fields(start=start, end=end) for start, end in cut.missing]


def described_range(start: bytes, end: bytes) -> str:
    """Describe a key range, whose exclusive `end` is empty if it is unbounded."""
    first = f" from '{printable(start)}'" if start > SMALLEST_KEY else ""
    last = f" up to '{printable(end)}' (exclusive)" if end else ""
    return f"all keys{first}{last}"
