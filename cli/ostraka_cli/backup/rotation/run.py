"""The steps of one run: lock the directory, store the new backup, and delete the expired ones."""

import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final
lazy import fcntl

from ostraka._util import presence
from ostraka._util.atomic_file import rename_durably
from ostraka.backup.errors import BackupDamaged, NotABackup
from ostraka_cli.backup.rotation.locations import INCOMPLETE, Directory, Location, Remote, read_origin
from ostraka_cli.backup.rotation.retention import Backup, by_creation, by_date, retained
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import warn
from ostraka_cli.common.session import Failure

NOT_UPLOADED: Final = "not-uploaded.db"

_DAMAGED: Final = "it is damaged or is not a backup"

type Verify = Callable[[str], object]
"""Checks the file at a path before it is deleted. It raises OSError if the file must stay."""


class Rotation:
    """One run. Call `store` and then `prune` inside `locked`. `report` receives a line for each affected file."""

    def __init__(
        self, directory: Directory, remote: Remote | None, period: timedelta, report: Callable[[str], object]
    ) -> None:
        self._directory = directory
        self._remote = remote
        self._period = period
        self._report = report

    @contextmanager
    def locked(self) -> Iterator[Path]:
        """Exclude other runs, and yield the path at which to create the backup."""
        root = self._directory.root
        with (root / ".lock").open("w") as lock:
            try:
                _lock(lock.fileno())
            except BlockingIOError as error:
                message = f"another backup into {root} is running; wait until it has finished"
                raise Failure(message, Exit.UNAVAILABLE) from error

            incomplete = root / INCOMPLETE
            shutil.rmtree(incomplete, ignore_errors=True)  # A killed run leaves it behind.
            incomplete.mkdir(mode=0o700)
            try:
                yield incomplete / "new.db"
            finally:
                shutil.rmtree(incomplete, ignore_errors=True)

    def store(self, file: Path, time: datetime) -> Backup:
        """Upload a verified backup, and give it its dated name. Raises Failure or OSError."""
        new = Backup.taken(time, read_origin(file))
        pending = self._directory.root / NOT_UPLOADED
        if presence.exists(pending):
            self._rescue_if_foreign(pending, new)
        rename_durably(file, pending)

        if self._remote is not None:
            try:
                self._remote.add(pending, new)
            except OSError as error:
                raise Failure(
                    f"the upload to {self._remote.address} failed: {error}. The backup is kept as {pending} until the "
                    "next one. Check the settings of the remote: see `ostraka docs backup`",
                    Exit.USAGE,
                ) from error
            self._report(f"Uploaded {new.name} to {self._remote.address}")

        self._directory.add(pending, new)
        self._report(f"Saved {self._directory.path(new)}")
        return new

    def _rescue_if_foreign(self, pending: Path, new: Backup) -> None:
        """Give the file of a failed upload a dated name, unless `new` has the same origin and can replace it.

        That file may be the last backup of a cluster that has been lost since.
        """
        origin = read_origin(pending)
        if origin != new.origin:
            rescued = Backup.taken(datetime.fromtimestamp(pending.stat().st_mtime, UTC), origin)
            self._directory.add(pending, rescued)
            self._report(f"Renamed {pending}, which is not a backup of this cluster, to {rescued.name}")

    def prune(self, new: Backup, verify: Verify = lambda path: None) -> None:
        """Delete the expired backups. An error does not stop the other deletions, and raises Failure at the end."""
        errors = list[OSError]()

        # The directory comes first, which makes space for downloads from the remote.
        locations = [self._directory] if self._remote is None else [self._directory, self._remote]
        for location in locations:
            try:
                errors.extend(self._prune(location, new, verify))
            except OSError as error:
                errors.append(error)

        if errors:
            raise Failure(
                f"the backup is complete, but old backups could not be deleted: {errors[0]}. Check the permissions, "
                "or leave retention to the bucket: see `ostraka docs backup`",
                Exit.DEGRADED,
            )

    def _prune(self, location: Location, new: Backup, verify: Verify) -> Iterator[OSError]:
        """Delete the expired backups of one location, and yield the errors that concern single files."""
        if location.keep is None:
            return

        date_order = by_date(location.candidates(new), new)
        if new not in date_order:
            raise OSError(f"{location.path(new)} is missing from the listing of its directory")
        recorded_names = location.order.read()
        creation_order = by_creation(date_order, recorded_names)

        # A clock can be wrong, and the recorded order can be lost or outdated. A backup is therefore kept unless it has
        # expired both by its date and by the recorded order.
        kept = retained(date_order, location.keep, self._period) | retained(creation_order, location.keep, self._period)
        if any(backup.time > new.time for backup in kept):
            warn(f"an older backup has a later date than {location.path(new)}, because a clock is or was wrong")

        expired = [backup for backup in reversed(creation_order) if backup not in kept]

        # All decisions precede the first deletion, because a decision may have to open other expired files.
        deletable = []
        for backup in expired:
            why = _reason_to_keep(location, backup, verify, orders=(date_order, creation_order))
            if why is None:
                deletable.append(backup)
            else:
                self._report(f"Kept {location.path(backup)}, because {why}. Delete it when you no longer need it.")

        deleted = set()
        for backup in deletable:
            try:
                location.delete(backup)
            except OSError as error:
                yield error
            else:
                deleted.add(backup.name)
                self._report(f"Deleted {location.path(backup)}")

        # The names that are not candidates stay recorded. They may belong to a cluster that uses this directory again.
        names = dict.fromkeys([*recorded_names, *(backup.name for backup in creation_order)])
        location.order.write(name for name in names if name not in deleted)


def _reason_to_keep(
    location: Location, backup: Backup, verify: Verify, orders: Sequence[Sequence[Backup]]
) -> str | None:
    """Return why an expired backup must stay, or None if a newer one supersedes it in each of the `orders`."""
    try:
        if location.origin(backup) is None:
            return _DAMAGED
        if not all(location.is_superseded(backup, order) for order in orders):
            return "it belongs to another cluster or predates a recovery"
        verify(location.path(backup))
    except NotABackup, BackupDamaged:
        return _DAMAGED
    except InterruptedError:  # The command is stopping.
        raise
    except OSError as error:  # The object may be in an archive tier, for example.
        return f"it cannot be read ({error})"
    return None


def _lock(descriptor: int) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if another process has locked it."""
    if sys.platform != "win32":  # Windows must be able to import every module, but the command rejects it.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
