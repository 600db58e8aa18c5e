"""Reads a cut of a backup as the input of `load`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ostraka._codec import END_OF_KEYS, prefix_end
from ostraka.cli.formats.reader import Record

if TYPE_CHECKING:
    from ostraka.backup.model import Cut
    from ostraka.backup.reader import BackupReader


def backup_records(backup: BackupReader, cut: Cut, prefix: bytes) -> Iterator[Record]:
    """Yield the keys of `cut` that start with `prefix`, with their leases. Progress counts keys and values in bytes."""
    end, done = prefix_end(prefix), 0
    for page in backup.pages(cut, prefix, b"" if end == END_OF_KEYS else end):
        leases = backup.find_leases(cut, (row[-1] for row in page))
        for key, value, *_, lease in page:
            done += len(key) + len(value)
            yield Record(None, key, value, done, lease=leases.get(lease))
