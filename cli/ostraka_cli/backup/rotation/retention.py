"""The names of scheduled backups, and the rules that select the ones to keep. This module does no I/O."""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Self

from ostraka._util.unix_time import EPOCH

TOLERANCE: Final = 0.05
"""The fraction of a period by which the start of a scheduled run may vary."""

_NAME: Final = re.compile(r"ostraka-([0-9]{8}T[0-9]{6}Z)(?:-([0-9a-f]{16}(?:r[0-9]+)?))?\.db")


@dataclass(frozen=True, slots=True)
class Backup:
    """A file that retention applies to."""

    name: str
    time: datetime
    origin: str | None
    """Identifies the cluster and its recoveries. It is None if the name does not contain it."""

    @classmethod
    def taken(cls, time: datetime, origin: str | None) -> Self:
        """Name a backup. `time` is in UTC."""
        suffix = f"-{origin}" if origin else ""
        return cls(f"ostraka-{time:%Y%m%dT%H%M%SZ}{suffix}.db", time.replace(microsecond=0), origin)


def cluster_of(origin: str) -> str:
    """Return the id of an origin's cluster, without its count of recoveries."""
    return origin.partition("r")[0]


def backups_among(names: Iterable[str]) -> list[Backup]:
    """Return the files that have the name of a scheduled backup. Renaming a file therefore exempts it."""
    backups = []
    for name in names:
        match = _NAME.fullmatch(name)
        if match:
            time, origin = match.groups()
            with suppress(ValueError):  # The digits are not a date.
                backups.append(Backup(name, datetime.fromisoformat(time), origin))
    return backups


def by_date(backups: Iterable[Backup], new: Backup) -> list[Backup]:
    """Sort from `new` to the oldest backup. A date in the future counts as the oldest."""

    def rank(backup: Backup) -> tuple[bool, bool, datetime, str]:
        is_past = backup.time <= new.time
        return backup == new, is_past, backup.time, backup.name

    return sorted(backups, key=rank, reverse=True)


def by_creation(dated: Sequence[Backup], recorded: Sequence[str]) -> list[Backup]:
    """Sort backups like the names in `recorded`. The others follow in their given order."""
    ranks = {name: rank for rank, name in enumerate(recorded)}
    return sorted(dated, key=lambda backup: ranks.get(backup.name, len(recorded)))


def retained(newest_first: Sequence[Backup], keep: int, period: timedelta) -> set[Backup]:
    """Return the newest `keep` backups, and the newest one of each of the last `keep` periods that have a backup."""
    newest_by_period = dict[int, Backup]()
    for backup in newest_first:
        period_number = (backup.time - EPOCH) // period
        kept = newest_by_period.setdefault(period_number, backup)

        # Counting the periods is not enough, because a retry shortly after midnight starts a new one although almost no
        # time has passed. The kept backups must also span `keep - 1` periods.
        spanned_periods = abs(newest_first[0].time - kept.time) / period
        if len(newest_by_period) >= keep and spanned_periods >= keep - 1 - TOLERANCE:
            break

    return {*newest_first[:keep], *newest_by_period.values()}
