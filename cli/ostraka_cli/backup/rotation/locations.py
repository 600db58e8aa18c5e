"""The two places that hold backups: a local directory, and a directory of an rclone remote."""

import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from ostraka._util.atomic_file import rename_durably, replacing
from ostraka.backup.errors import BackupDamaged, BackupFileError, NotABackup
from ostraka.backup.reader import BackupReader
from ostraka_cli.backup.rotation.retention import Backup, backups_among, by_creation, cluster_of
from ostraka_cli.common.output.console import note

INCOMPLETE: Final = ".incomplete"
"""The subdirectory for the temporary files of a run."""

_COPIED: Final = "Copied ("
"""The text that rclone logs after the remote has accepted a file. The exit code is also 0 after a dry run."""

_LOG_VARIABLES: Final = (
    "RCLONE_LOG_FILE",
    "RCLONE_LOG_LEVEL",
    "RCLONE_LOG_SYSTEMD",
    "RCLONE_PROGRESS",
    "RCLONE_QUIET",
    "RCLONE_SYSLOG",
)
"""The settings that would hide or redirect that message."""


def read_origin(file: Path) -> str | None:
    """Return the origin of a backup, or None if the file is damaged or is not a backup. Raises OSError.

    The *origin* is the id of the backup's cluster, followed by "r" and its count of recoveries unless that is 0.
    """
    try:
        with BackupReader(file) as backup:
            cluster = backup.meta.get("cluster_id")
            recoveries = backup.meta.get("recoveries", "0")
    except NotABackup, BackupDamaged:
        return None
    return cluster if recoveries == "0" else f"{cluster}r{recoveries}"


def rclone(*arguments: str) -> str:
    """Run rclone and return its output. Its messages go to standard error. Raises OSError."""
    with _running(arguments, os.environ, stderr=None) as output:
        return os.fsdecode(output.read())


def rclone_log(*arguments: str, defaults: Mapping[str, str]) -> str:
    """Run rclone and return its log, which is also copied to standard error. Raises OSError.

    The log names each file that was transferred. `defaults` are variables that the environment can override.
    """
    variables = {"RCLONE_STATS": "0", **defaults, **os.environ}
    for name in _LOG_VARIABLES:
        variables.pop(name, None)

    # rclone names the transferred files only from verbosity 1 on. Verbosity 2 replaces the removed log level DEBUG.
    if variables.get("RCLONE_VERBOSE", "0") in ("", "0"):
        variables["RCLONE_VERBOSE"] = "2" if os.environ.get("RCLONE_LOG_LEVEL", "").upper() == "DEBUG" else "1"

    lines = []
    with _running(arguments, variables, stderr=subprocess.STDOUT) as output:
        for line in output:
            lines.append(line.decode(errors="replace"))
            note(lines[-1].removesuffix("\n"))
    return "".join(lines)


@contextmanager
def _running(arguments: Sequence[str], variables: Mapping[str, str], *, stderr: int | None) -> Iterator[IO[bytes]]:
    """Start rclone and yield its output. Raises OSError if it cannot be started, or if it fails."""
    try:
        process = subprocess.Popen(
            ["rclone", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=variables,
            umask=0o077,  # The remote may be a mounted directory, where only the owner may read a backup.
        )
    except FileNotFoundError as error:
        raise OSError("rclone is not installed, or is not on the PATH") from error

    with process:
        assert process.stdout is not None
        try:
            yield process.stdout
        except BaseException:
            process.kill()
            raise
    if process.returncode != 0:
        raise OSError(f"`rclone {arguments[0]}` exited with code {process.returncode}")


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

    def __init__(self, root: Path, keep: int | None = None) -> None:
        super().__init__(keep, root / ".order")
        self.root = root

    def backups(self) -> list[Backup]:
        """List the files that have a dated name."""
        return backups_among(os.listdir(self.root))

    def newest(self) -> Backup | None:
        """Return the backup with the latest date, if there is any."""
        return max(self.backups(), key=lambda backup: (backup.time, backup.name), default=None)

    def origins(self) -> set[str]:
        """Return the origins of the backups."""
        return {origin for origin in map(self.origin, self.backups()) if origin}

    def latest_file(self) -> Path:
        """Return the backup that has the most recent data. Raises BackupFileError if that is uncertain."""
        newest = self.newest()
        if newest is None:
            raise NotABackup(f"{self.root} is a directory without a file named ostraka-TIME-ID.db; name a backup file")

        remedy = "compare its files with `ostraka backup info`, and name one of them"
        if len(set(map(cluster_of, self.origins()))) > 1:  # The newest may be that of an empty replacement.
            raise BackupFileError(f"{self.root} has backups of several clusters; {remedy}")
        recorded = self.order.read()
        if newest.name in recorded and by_creation(self.backups(), recorded)[0] != newest:
            raise BackupFileError(f"a wrong clock has dated some backups in {self.root}; {remedy}")
        return self.root / newest.name

    def path(self, backup: Backup) -> str:
        return str(self.root / backup.name)

    def add(self, file: Path, backup: Backup) -> None:
        self.order.prepend(backup.name)  # A recorded name without a file is harmless.
        rename_durably(file, self.root / backup.name)

    def candidates(self, new: Backup) -> list[Backup]:
        return self.backups()

    def origin(self, backup: Backup) -> str | None:
        return backup.origin or read_origin(self.root / backup.name)

    def is_superseded(self, backup: Backup, newest_first: Sequence[Backup]) -> bool:
        newer = newest_first[: newest_first.index(backup)]
        return self.origin(backup) in map(self.origin, newer)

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
        # By default, rclone reads the object before and after the upload. Without retention, the credentials may
        # allow nothing but uploads. S3 still verifies the checksum that is sent with the data.
        defaults = {"RCLONE_S3_NO_HEAD": "true"} if self.keep is None else {}
        log = rclone_log("copyto", "--no-check-dest", "--", str(file), self.path(backup), defaults=defaults)

        # A listing could not confirm the upload, because the credentials may allow nothing else.
        if _COPIED not in log:
            raise OSError("rclone has not reported a copy, for example because RCLONE_DRY_RUN is set")

        self.order.prepend(backup.name)  # A failed upload can leave a partial file, which must not be recorded.

    def candidates(self, new: Backup) -> list[Backup]:
        names = rclone("lsf", "--files-only", "--", self.address).splitlines()

        # All backups of another origin stay. Its newest file may be a partial upload, or that cluster may still run.
        return [backup for backup in backups_among(names) if backup.origin in (None, new.origin)]

    def origin(self, backup: Backup) -> str | None:
        """Return the origin of a backup. Up to 0.5, names lack the origin, so such a backup is downloaded once."""
        if backup.origin:
            return backup.origin

        # Each line of the cache has a path, a space and the origin, which is empty if the file is not a valid backup.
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
        # Only the backup that this run has uploaded is known to be complete. Any other may be a partial upload.
        return self.origin(backup) == newest_first[0].origin

    def delete(self, backup: Backup) -> None:
        rclone("deletefile", "--", self.path(backup))
