"""The things that an operator or a tool can do to the data directory of a running node."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

type Action = Callable[[Path], object]
"""Receives the path of the data directory."""


class Noticed(Enum):
    """When the node learns that it has lost files."""

    NEVER = auto()
    """Nothing is lost."""
    AT_THE_NEXT_SYNC = auto()
    AT_THE_NEXT_INSPECTION = auto()


def nothing(data: Path) -> None:
    """Leave the directory as it is."""


@dataclass(frozen=True)
class Tampering:
    """One row of the table."""

    do: Action
    noticed: Noticed
    repair: Action | None = None
    """Prepares the directory for a start after the process has ended. It is None if no start can succeed."""
    is_reversible: bool = False
    """Whether `repair` also works while the node runs."""
    keeps_stores: bool = True
    """Whether the running node can still read its stores."""
    prepare: Action = nothing
    """Is called some writes before `do`."""


def elsewhere(path: Path) -> Path:
    return path.with_name(f"{path.name}.elsewhere")


def oldest_segment(data: Path) -> Path:
    return min(data.glob("log/*.segment"))


def newest_segment(data: Path) -> Path:
    return max(data.glob("log/*.segment"))


def move_away(path: Path) -> None:
    path.rename(elsewhere(path))


def move_back(path: Path) -> None:
    elsewhere(path).rename(path)


def copy_away(path: Path) -> None:
    """Copy a directory, from which the node may delete files meanwhile."""

    def copy(source: str, target: str) -> None:
        with suppress(FileNotFoundError):
            shutil.copy(source, target)

    shutil.copytree(path, elsewhere(path), copy_function=copy)


def delete(path: Path) -> None:
    """Delete a directory, in which the node may create files meanwhile."""
    while path.exists():
        shutil.rmtree(path, ignore_errors=True)


def move_to_another_disk(data: Path) -> None:
    copy_away(data)
    delete(data)


def move_and_link(data: Path) -> None:
    move_away(data)
    data.symlink_to(elsewhere(data))


def cover(data: Path) -> None:
    """Put an empty directory in place of this one, as a mount or an unmount does."""
    move_away(data)
    data.mkdir()


def uncover(data: Path) -> None:
    data.rmdir()  # This fails if the node has created anything in it.
    move_back(data)


def replace_with_copy(file: Path) -> None:
    Path(shutil.copy(file, elsewhere(file))).replace(file)


def link_and_delete(data: Path) -> None:
    """Delete the segments after making hard links to them, so that their link counts never reach 0."""
    shutil.copytree(data / "log", elsewhere(data / "log"), copy_function=os.link)
    delete(data / "log")


def empty(*files: Path) -> None:
    for file in files:
        os.truncate(file, 0)


def overwrite_log(data: Path) -> None:
    """Write the older copy of each segment over it, keeping its inode and its size at all times."""
    for old in elsewhere(data / "log").glob("*.segment"):
        with open(data / "log" / old.name, "r+b") as segment:
            segment.write(old.read_bytes())


def of(name: str, action: Action) -> Action:
    return lambda data: action(data / name)


NEVER, AT_SYNC, AT_INSPECTION = Noticed

TAMPERINGS = {
    "copy the directory": Tampering(copy_away, NEVER, nothing),
    "delete LOCK and the caches": Tampering(
        lambda data: [(data / name).unlink(missing_ok=True) for name in ("LOCK", "peers.json", "sightings.json")],
        NEVER,
        nothing,
    ),
    "move the directory and link to it": Tampering(move_and_link, NEVER, nothing),
    "rename the directory": Tampering(move_away, AT_SYNC, move_back, is_reversible=True),
    "cover the directory": Tampering(cover, AT_SYNC, uncover, is_reversible=True),
    "move the directory to another disk": Tampering(move_to_another_disk, AT_SYNC, move_back),
    "delete the directory": Tampering(delete, AT_SYNC),
    "rename the log": Tampering(of("log", move_away), AT_SYNC, of("log", move_back), is_reversible=True),
    "delete the log": Tampering(of("log", delete), AT_SYNC),
    "link and delete the log": Tampering(link_and_delete, AT_SYNC, of("log", move_back)),
    "empty the log": Tampering(lambda data: empty(*data.glob("log/*")), AT_SYNC),
    "replace the newest segment": Tampering(lambda data: replace_with_copy(newest_segment(data)), AT_SYNC),
    "delete the oldest segment": Tampering(lambda data: oldest_segment(data).unlink(), AT_INSPECTION),
    "overwrite the log with an old copy": Tampering(overwrite_log, AT_INSPECTION, prepare=of("log", copy_away)),
    "delete a store": Tampering(of("group-1.db", Path.unlink), AT_INSPECTION, nothing),
    "replace a store": Tampering(of("group-1.db", replace_with_copy), AT_INSPECTION, nothing),
    "empty a store": Tampering(of("group-1.db", empty), AT_INSPECTION, nothing, keeps_stores=False),
    "delete a WAL": Tampering(of("group-1.db-wal", Path.unlink), AT_INSPECTION, nothing),
    "empty a WAL": Tampering(of("group-1.db-wal", empty), AT_INSPECTION, nothing, keeps_stores=False),
    "rename identity.json": Tampering(
        of("identity.json", move_away), AT_INSPECTION, of("identity.json", move_back), is_reversible=True
    ),
    "empty identity.json": Tampering(of("identity.json", empty), AT_INSPECTION),
}
