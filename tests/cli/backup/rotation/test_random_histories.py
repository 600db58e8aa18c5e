"""Random histories of a directory and a bucket, in which failures, wrong clocks and several clusters are combined.

The test knows which files are complete and in which order they were created. After every step, it requires a reason
for each file that has disappeared. It uses none of the code that selects backups.
"""

import os
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from random import Random

import pytest

from ostraka_cli.backup.rotation import locations, run
from ostraka_cli.backup.rotation.locations import Directory, Remote
from ostraka_cli.backup.rotation.run import NOT_UPLOADED, Rotation
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure

STEPS = 40
DAY = timedelta(days=1)
ORIGINS = ("00000000000000aa", "00000000000000aar1", "00000000000000bb")
"""A cluster, the same cluster after a recovery, and another cluster."""
PARTIAL = "partial"
"""The content of a file that is not a complete backup. A complete one contains its origin and its number."""


class Killed(BaseException):
    """Ends a run without being handled as an error."""


@dataclass(frozen=True)
class File:
    """The truth about a file in the directory or in the bucket."""

    name: str
    content: str

    @property
    def is_complete(self) -> bool:
        return self.content != PARTIAL

    @property
    def time(self) -> datetime | None:
        """The date in the name, or None if retention does not apply to the file."""
        if not self.name.startswith("ostraka-") or "kept" in self.name:
            return None
        return datetime.fromisoformat(self.name[8:24])

    @property
    def origin(self) -> str | None:
        """The origin in the name, or else that in the content."""
        named = self.name[25:-3] if self.time else ""
        return named or (self.content.split()[0] if self.is_complete else None)


def files_in(directory: Path) -> set[File]:
    return {File(path.name, path.read_text()) for path in directory.iterdir() if not path.name.startswith(".")}


def is_displaced(file: File, newer: list[File], keep: int, now: datetime) -> bool:
    """Return whether the manual's rules let `newer` backups take the place of a file."""
    days = {each.time.date() for each in newer}
    covered = max((abs(now - each.time) for each in newer), default=timedelta())
    are_enough_days_covered = len(days) >= keep and covered >= (keep - 1.05) * DAY
    return len(newer) >= keep and (file.time.date() in days or are_enough_days_covered)


class History:
    """Takes random steps, and checks each of them."""

    def __init__(self, root: Path, random: Random, patch: pytest.MonkeyPatch) -> None:
        self.random = random
        self.local = root / "local"
        self.bucket = root / "bucket"
        self.local.mkdir()
        self.bucket.mkdir()

        self.now = datetime(2030, 1, 1, 3, tzinfo=UTC)
        self.origin = ORIGINS[0]
        self.keep = {self.local: random.randint(1, 3), self.bucket: random.choice([1, 2, 3, 3, None])}
        self.numbers = count()
        self.recorded: dict[Path, list[str]] = {self.local: [], self.bucket: []}
        """The names whose order of creation the command can know, starting with the oldest."""

        # Each history has its own mixture, so that some have long series of the same fault.
        self.upload_failure_rate = random.choice([0, 0.2, 0.6])
        self.fault_rate = random.choice([0, 0.01, 0.04])
        self.clock_jump_rate = random.choice([0, 0.1, 0.3])
        self.cluster_change_rate = random.choice([0, 0.1, 0.3])
        self.is_killed = False
        self.log = list[str]()
        self._install(patch)

    # The file system and rclone

    def _install(self, patch: pytest.MonkeyPatch) -> None:
        def read_origin(file: Path) -> str | None:
            return File("", file.read_text()).origin

        def record(remote: Remote, file: Path, backup: locations.Backup) -> None:
            add(remote, file, backup)
            self.recorded[self.bucket].append(backup.name)

        def replace(source: Path, target: Path) -> None:
            rename(source, target)
            if Path(target).name.startswith("ostraka-"):
                self.recorded[self.local].append(Path(target).name)

        add = Remote.add
        rename = os.replace
        patch.setattr(Remote, "add", record)
        patch.setattr(os, "replace", self._faulty(replace))
        patch.setattr(os, "fsync", self._faulty(lambda descriptor: None))
        patch.setattr(Directory, "delete", self._faulty(Directory.delete))
        patch.setattr(locations, "rclone", self._faulty(self._rclone))
        patch.setattr(locations, "rclone_log", self._faulty(self._upload))
        for module in (locations, run):
            patch.setattr(module, "read_origin", self._faulty(read_origin))

    def _faulty(self, operation: Callable) -> Callable:
        def call(*arguments, **options):
            self._maybe_fail()
            result = operation(*arguments, **options)
            self._maybe_fail()
            return result

        return call

    def _maybe_fail(self) -> None:
        if self.is_killed:  # A killed process executes no exception handlers.
            raise Killed
        if self._chance(self.fault_rate):
            self.is_killed = self._chance(0.4)
            raise Killed if self.is_killed else OSError("input/output error")

    def _upload(self, *arguments: str, defaults: object) -> str:
        *_, source, target = arguments
        if not self._chance(self.upload_failure_rate):
            shutil.copyfile(source, target)
            return "INFO  : not-uploaded.db: Copied (new)"

        outcome = self.random.choice(["denied", "dry run", "partial", "partial"])
        if outcome == "dry run":
            return "NOTICE: not-uploaded.db: Skipped copy as --dry-run is set"
        if outcome == "partial":
            Path(target).write_text(PARTIAL)
        raise OSError(outcome)

    def _rclone(self, command: str, *arguments: str) -> str:
        assert self.keep[self.bucket] is not None, "the credentials may allow nothing but uploads"
        *_, source, target = arguments
        if self._chance(4 * self.fault_rate):
            raise OSError("access denied")

        if command == "lsf":
            return "\n".join(name for name in sorted(os.listdir(target)) if not self._chance(self.fault_rate))
        if command == "deletefile":
            os.unlink(target)
        else:
            shutil.copyfile(source, target)
        return ""

    def _chance(self, probability: float) -> bool:
        return self.random.random() < probability

    # Steps

    def step(self) -> None:
        random = self.random
        self.now += timedelta(hours=random.choice([0.02, 0.5, 11, 24, 24, 24, 100]), seconds=random.randrange(60))
        if self._chance(self.clock_jump_rate):
            self.now += random.choice([-400, -5, -1, 5, 400]) * DAY
        if self._chance(self.cluster_change_rate):
            self.origin = random.choice(ORIGINS)

        actions = {self.rotate: 30, self.add_other_file: 5, self.lose_records: 1, self.change_numbers: 1}
        (action,) = random.choices(list(actions), list(actions.values()))
        self.log.append(f"{self.now} {self.origin}: {action.__name__}")
        action()

    def add_other_file(self) -> None:
        """Add a file from release 0.5, from another machine or from a user."""
        random = self.random
        origin = random.choice(ORIGINS)
        suffix = random.choice(["", "", f"-{origin}", "-kept"])
        is_damaged = not suffix and self._chance(0.3)
        path = random.choice([self.local, self.bucket]) / f"ostraka-{self.now:%Y%m%dT%H%M%SZ}{suffix}.db"
        path.write_text(PARTIAL if is_damaged else f"{origin} {next(self.numbers)}")

    def lose_records(self) -> None:
        """Lose the whole directory, or only its hidden files."""
        for path in self.local.glob(self.random.choice(["*", ".*"])):
            if path.is_file():
                path.unlink()
        self.recorded = {self.local: [], self.bucket: []}

    def change_numbers(self) -> None:
        self.keep = {self.local: self.random.randint(1, 3), self.bucket: self.random.choice([1, 2, 3, None])}

    def rotate(self) -> Exit | None:
        """Run the command once, check its effects, and return its exit code. A killed run has none."""
        before = {place: files_in(place) for place in self.keep}
        content = f"{self.origin} {next(self.numbers)}"
        code = self._run(content)
        after = {place: files_in(place) for place in self.keep}
        self.log.append(f"exit code {code}")

        is_stored = all(any(each.time and each.content == content for each in files) for files in after.values())
        assert is_stored or code not in (Exit.OK, Exit.DEGRADED), "the command has reported a backup that it lacks"
        for place, files in before.items():
            for file in sorted(files - after[place], key=lambda each: each.name):
                if file.name == NOT_UPLOADED:
                    is_kept = any(each.content == file.content for each in after[place])
                    assert is_kept or file.origin == self.origin, f"{file} was replaced by another cluster's backup"
                else:
                    assert is_stored, f"{file} was deleted although the new backup is not in both places"
                    self._check_deletion(place, file, after[place])

        lost = _origins(before[self.local]) - _origins(after[self.local])
        assert not lost, "the last local backup of a cluster was deleted"
        return code

    def _run(self, content: str) -> Exit | None:
        self.is_killed = False
        remote = Remote(str(self.bucket), self.local, self.keep[self.bucket])
        rotation = Rotation(Directory(self.local, self.keep[self.local]), remote, DAY, self.log.append)
        try:
            with rotation.locked() as file:
                file.write_text(content)
                os.utime(file, (self.now.timestamp(),) * 2)
                rotation.prune(rotation.store(file, self.now))
        except Failure as failure:
            return failure.code
        except Killed, OSError:
            return None
        return Exit.OK

    # Invariants

    def _check_deletion(self, place: Path, file: File, survivors: set[File]) -> None:
        keep = self.keep[place]
        assert keep is not None, f"{file} was deleted although retention is left to the bucket"
        assert file.time, f"{file} was deleted although it has another name"
        assert file.origin, f"{file} was deleted although its cluster is unknown"

        dated = [each for each in survivors if each.time]
        if place == self.bucket:
            assert file.origin == self.origin, f"{file} was deleted by another cluster"
            dated = [each for each in dated if each.origin == self.origin or not each.name[25:-3]]

        # A date in the future counts as the oldest.
        later = [each for each in dated if (each.time <= self.now, each.time) > (file.time <= self.now, file.time)]
        assert is_displaced(file, later, keep, self.now), f"{file} had not expired by its date"

        # Without a record of the order, the command cannot recognize a wrong date or a partial upload.
        if file.name in self.recorded[place]:
            names = self.recorded[place][self.recorded[place].index(file.name) :]
            newer = [
                each for each in dated if each.is_complete and (each.name in names or _number(each) > _number(file))
            ]
            assert is_displaced(file, newer, keep, self.now), f"{file} had not expired by the order of creation"
            assert file.origin in _origins(newer), f"{file} was the newest backup of its cluster"

    def check_recovery(self) -> None:
        """Check that daily runs without faults leave exactly the latest backups of the cluster."""
        self.upload_failure_rate = self.fault_rate = 0
        self.keep = {self.local: 2, self.bucket: 3}
        self.now = max([self.now, *(each.time for place in self.keep for each in files_in(place) if each.time)])

        times = []
        for _ in range(3):
            self.now += DAY
            times.append(self.now)
            assert self.rotate() == Exit.OK

        for place, keep in self.keep.items():
            own = [each.time for each in files_in(place) if each.time and each.origin == self.origin]
            assert sorted(own) == times[-keep:]


def _origins(files: Iterable[File]) -> set[str | None]:
    return {each.origin for each in files if each.is_complete}


def _number(file: File) -> int:
    return int(file.content.split()[1])


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(140))
def test_no_combination_of_faults_deletes_a_needed_backup(tmp_path: Path, monkeypatch, seed: int) -> None:
    history = History(tmp_path, Random(seed), monkeypatch)
    try:
        for _ in range(STEPS):
            history.step()
        history.check_recovery()
    except AssertionError as error:
        error.add_note("\n".join(history.log))
        raise
