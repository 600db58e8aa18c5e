"""Reads a cut of a backup as the input of `load`."""

from collections.abc import Iterable, Iterator

import click

from ostraka._protocol.key_ranges import END_OF_KEYS, prefix_end
from ostraka._util.unix_time import timestamp
from ostraka_cli.common.formats.reader import Record
from ostraka_cli.common.output.console import printable
lazy from ostraka.backup.model import Cut
lazy from ostraka.backup.reader import BackupReader


def backup_records(backup: BackupReader, cut: Cut, prefix: bytes) -> Iterator[Record]:
    """Yield the keys of `cut` that start with `prefix`, with their leases. Progress counts keys and values in bytes."""
    read_bytes = 0
    for page in backup.pages(cut, *_range_of(prefix)):
        leases = backup.find_leases(cut, (lease for *_, lease in page))
        for key, value, *_, lease in page:
            read_bytes += len(key) + len(value)
            ttl_ms = leases[lease].remaining_ms if lease in leases else None
            yield Record(line=None, key=key, value=value, end=read_bytes, ttl_ms=ttl_ms, lease=lease)


def backup_keys(backup: BackupReader, cut: Cut, prefixes: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the keys of `cut` that start with one of `prefixes`."""
    for prefix in prefixes:
        for key, *_ in backup.rows(cut, *_range_of(prefix)):
            yield key


def require_prefix(backup: BackupReader, cut: Cut, prefix: bytes) -> None:
    """End the command with a remedy unless `cut` has a key that starts with `prefix`."""
    if next(backup.pages(cut, *_range_of(prefix)), None):
        return

    other = backup.latest_cut_with_keys(*_range_of(prefix))
    if other is not None:
        remedy = (
            f"the latest cut with such keys is {other.number}, taken at {timestamp(other.time_ms)}; "
            f"pass --cut {other.number} to load them"
        )
    elif prefix.endswith((b"*", b"%")):
        remedy = "a prefix is not a pattern, so remove the wildcard at its end"
    else:
        remedy = "no other cut has one either; list the keys with `ostraka backup query`, or use an older backup"
    raise click.ClickException(
        f"nothing was loaded, because cut {cut.number} has no key with the prefix '{printable(prefix)}': {remedy}"
    )


def _range_of(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the start and end of a prefix as `BackupReader` takes them, with an empty end if it is unbounded."""
    end = prefix_end(prefix)
    return prefix, b"" if end == END_OF_KEYS else end
