"""The two places that hold backups: a local directory, and a directory of an rclone remote."""

from __future__ import annotations

import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from ostraka._shared.atomic_file import replacing
from ostraka.backup.errors import BackupDamaged, NotABackup
from ostraka.backup.reader import BackupReader
from ostraka.cli.rotation.retention import Backup, backups_among

INCOMPLETE: Final = ".incomplete"
"""The subdirectory for the temporary files of a run."""


def read_origin(file: Path) -> str | None:
    """Return the origin of a backup, or None if the file is damaged or is not a backup. Raises OSError."""
    try:
        with BackupReader(file) as backup:
            cluster = backup.meta.get("cluster_id")
            recoveries = backup.meta.get("recoveries", "0")
    except (NotABackup, BackupDamaged):
        return None
    return cluster if recoveries == "0" else f"{cluster}r{recoveries}"


def rename_durably(source: Path, target: Path) -> None:
    """Rename a file whose content is durable, so that no later deletion can reach the disk first."""
    os.replace(source, target)
    descriptor = os.open(target.parent, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rclone(*arguments: str) -> str:
    """Run rclone and return its output. Its messages go to standard error. Raises OSError."""
    try:
        # The remote may be a mounted directory, where only the owner may read a backup.
        done = subprocess.run(["rclone", *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, umask=0o077)
    except FileNotFoundError as error:
        raise OSError("rclone is not installed, or is not on the PATH") from error
    if done.returncode != 0:
        raise OSError(f"`rclone {arguments[0]}` exited with code {done.returncode}")
    return os.fsdecode(done.stdout)


class LineFile:
    """A small text file in the local directory, which is replaced atomically."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> list[str]:
        """Return the lines. A missing file has none."""
        try:
            return self._path.read_text("ascii", errors="ignore").splitlines()
        except FileNotFoundError:
            return []

    def write(self, lines: Iterable[str]) -> None:
        """Replace the lines."""
        with replacing(self._path) as out:
            out.writelines(f"{line}\n".encode() for line in lines)

    def prepend(self, line: str) -> None:
        """Add a line at the start, or move it there."""
        self.write(dict.fromkeys([line, *self.read()]))


class Location(ABC):
    """A place that holds backups. All methods that access it raise OSError.

    Attributes:
        keep: The number of backups and periods to keep, or None to delete nothing.
        order: The names of the backups, starting with the one that was added last.
    """

    def __init__(self, keep: int | None, order: Path) -> None:
        self.keep = keep
        self.order = LineFile(order)

    @abstractmethod
    def path(self, backup: Backup) -> str:
        """Return the full name of a backup."""

    @abstractmethod
    def add(self, file: Path, backup: Backup) -> None:
        """Store `file` as the newest backup."""

    @abstractmethod
    def candidates(self, new: Backup) -> list[Backup]:
        """List the backups that count towards `keep` after `new` was added."""

    @abstractmethod
    def origin(self, backup: Backup) -> str | None:
        """Return the origin of a backup, or None if the file is damaged or is not a backup."""

    @abstractmethod
    def is_superseded(self, backup: Backup, newest_first: Sequence[Backup]) -> bool:
        """Return whether a newer backup of the same origin is known to be complete."""

    @abstractmethod
    def delete(self, backup: Backup) -> None:
        """Delete a backup."""


class Directory(Location):
    """The local directory. Its space is limited, so only the newest backup of another cluster stays indefinitely."""

    def __init__(self, root: Path, keep: int) -> None:
        super().__init__(keep, root / ".order")
        self.root = root

    def path(self, backup: Backup) -> str:
        return str(self.root / backup.name)

    def add(self, file: Path, backup: Backup) -> None:
        self.order.prepend(backup.name)  # A recorded name without a file is harmless.
        rename_durably(file, self.root / backup.name)

    def candidates(self, new: Backup) -> list[Backup]:
        return backups_among(os.listdir(self.root))

    def origin(self, backup: Backup) -> str | None:
        return backup.origin or read_origin(self.root / backup.name)

    def is_superseded(self, backup: Backup, newest_first: Sequence[Backup]) -> bool:
        return self.origin(backup) in map(self.origin, newest_first[: newest_first.index(backup)])

    def delete(self, backup: Backup) -> None:
        os.unlink(self.path(backup))


class Remote(Location):
    """A directory of an rclone remote, whose records are in the local directory `root`."""

    def __init__(self, address: str, root: Path, keep: int | None) -> None:
        super().__init__(keep, root / ".remote-order")
        self.address = address
        self._download = root / INCOMPLETE / "download.db"
        self._origins = LineFile(root / ".remote-origins")

    def path(self, backup: Backup) -> str:
        separator = "" if self.address.endswith((":", "/")) else "/"
        return f"{self.address}{separator}{backup.name}"

    def add(self, file: Path, backup: Backup) -> None:
        rclone("copyto", "--", str(file), self.path(backup))
        self.order.prepend(backup.name)  # A failed upload can leave a partial file, which must not be recorded.

    def candidates(self, new: Backup) -> list[Backup]:
        names = rclone("lsf", "--files-only", "--", self.address).splitlines()
        return [each for each in backups_among(names) if each.origin in (None, new.origin)]

    def origin(self, backup: Backup) -> str | None:
        if backup.origin:
            return backup.origin

        # The address is part of the key, because another remote may have other files of the same names.
        key = f"{self.path(backup)!a} "
        for line in self._origins.read():
            if line.startswith(key):
                return line.removeprefix(key) or None

        try:
            rclone("copyto", "--", self.path(backup), str(self._download))
            origin = read_origin(self._download)
        finally:
            self._download.unlink(missing_ok=True)
        self._origins.prepend(key + (origin or ""))
        return origin

    def is_superseded(self, backup: Backup, newest_first: Sequence[Backup]) -> bool:
        return self.origin(backup) == newest_first[0].origin

    def delete(self, backup: Backup) -> None:
        rclone("deletefile", "--", self.path(backup))
