"""Retention keeps the backups that are needed, whichever step fails or is repeated.

A function stands in for rclone. test_rclone.py and tests/deploy use the real program.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from random import Random

import pytest

from ostraka_cli.backup.rotation import locations, run
from ostraka_cli.backup.rotation.locations import Directory, Remote
from ostraka_cli.backup.rotation.retention import TOLERANCE, Backup, backups_among, retained
from ostraka_cli.backup.rotation.run import NOT_UPLOADED, Rotation
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure
from tests.client.backup.files import create

DAY = timedelta(days=1)
START = datetime(2030, 1, 1, 3, tzinfo=UTC)
OURS = "00000000000000aa"
LOST = "00000000000000bb"
RECOVERED = f"{OURS}r1"


class Killed(BaseException):
    """Ends a run without being handled as an error."""


class Site:
    """A directory and a bucket. Times are in days since START."""

    def __init__(self, root: Path, contents: dict[str, bytes]) -> None:
        self.local = root / "daily backups"
        self.bucket = root / "bucket"
        self.contents = contents
        self.commands = list[str]()
        self.failing = ""
        self.lines = list[str]()
        self.clear(self.local, self.bucket)

    def clear(self, *directories: Path) -> None:
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()

    def rclone(self, command: str, *arguments: str) -> str:
        *_, source, target = arguments
        if command == "copyto":
            command = "upload" if Path(target).parent == self.bucket else "download"
            Path(target).write_bytes(b"partial")
        self.commands.append(command)
        if command == self.failing:
            raise OSError("access denied")

        if command == "lsf":
            return "\n".join(os.listdir(target))
        if command == "deletefile":
            os.unlink(target)
        else:
            shutil.copyfile(source, target)
        return ""

    def rclone_log(self, *arguments: str, defaults: object) -> str:
        self.rclone(*arguments)
        return "INFO  : not-uploaded.db: Copied (new)"

    def rotation(self, keep: int = 3, remote_keep: int | None = 3) -> Rotation:
        remote = Remote(str(self.bucket), self.local, remote_keep)
        return Rotation(Directory(self.local, keep), remote, DAY, self.lines.append)

    def run(self, *days: float, origin: str = OURS, failing: str = "", **numbers: int | None) -> set[Exit]:
        """Run once at each time, and return the exit codes."""
        self.failing = failing
        codes = set()
        for day in days:
            rotation = self.rotation(**numbers)
            time = START + day * DAY
            try:
                with rotation.locked() as file:
                    file.write_bytes(self.contents[origin])
                    os.utime(file, (time.timestamp(),) * 2)
                    rotation.prune(rotation.store(file, time))
                codes.add(Exit.OK)
            except Failure as failure:
                codes.add(failure.code)
        return codes

    def add_from_0_5(self, *days: float, origin: str = OURS) -> None:
        for day in days:
            for directory in (self.local, self.bucket):
                (directory / f"ostraka-{START + day * DAY:%Y%m%dT%H%M%SZ}.db").write_bytes(self.contents[origin])

    def days(self, origin: str = OURS) -> list[list[float]]:
        """Return the times of a cluster's complete backups in the directory, and those in the bucket."""
        found = []
        for directory in (self.local, self.bucket):
            names = (each.name for each in directory.glob("*.db") if each.read_bytes() == self.contents[origin])
            found.append(sorted((each.time - START) / DAY for each in backups_among(names)))
        return found


@pytest.fixture(scope="module")
def contents(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    found = {}
    for origin, cluster, recoveries in ((OURS, OURS, "0"), (LOST, LOST, "0"), (RECOVERED, OURS, "1")):
        file = tmp_path_factory.mktemp("backup") / "shop.db"
        create(file, meta={"cluster_id": cluster, "recoveries": recoveries})
        found[origin] = file.read_bytes()
    return found | {"damaged": found[LOST][:5000]}


@pytest.fixture
def site(tmp_path: Path, contents: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path, contents)
    monkeypatch.setattr(locations, "rclone", site.rclone)
    monkeypatch.setattr(locations, "rclone_log", site.rclone_log)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return site


def test_each_location_keeps_its_number_of_backups_and_all_other_files(site: Site) -> None:
    names = ("notes.txt", "ostraka-20200101T030000Z-upgrade.db", "ostraka-00000000T000000Z.db")
    others = [directory / name for directory in (site.local, site.bucket) for name in names]
    for file in others:
        file.write_bytes(site.contents[OURS])

    assert site.run(0, 1, 2, 3, 50, keep=1) == {Exit.OK}
    assert site.days() == [[50], [2, 3, 50]]
    assert all(file.exists() for file in others)


def test_retention_can_be_left_to_the_bucket(site: Site) -> None:
    site.run(0, 1, 2, keep=1, remote_keep=None)
    assert (site.days(), site.commands) == ([[2], [0, 1, 2]], ["upload"] * 3)


@pytest.mark.deep
@pytest.mark.parametrize("successor", [LOST, RECOVERED])
@pytest.mark.parametrize("write", [Site.run, Site.add_from_0_5])
def test_the_newest_backup_of_another_cluster_stays(site: Site, write: Callable, successor: str) -> None:
    write(site, 0, 1)
    site.run(2, 3, 4, 5, origin=successor)
    assert (site.days(), site.days(successor)) == ([[1], [0, 1]], [[3, 4, 5]] * 2)

    site.clear(site.local)
    site.run(6, origin=successor)
    assert (site.days(), site.days(successor)) == ([[], [0, 1]], [[6], [4, 5, 6]])


def test_files_from_0_5_are_judged_by_their_content_and_downloaded_once(site: Site) -> None:
    site.add_from_0_5(0, origin=LOST)
    site.add_from_0_5(1, 2, origin="damaged")
    site.add_from_0_5(3, 4)
    site.run(5, 6, 7)

    assert (site.days(LOST), site.days("damaged"), site.days()) == ([[0]] * 2, [[1, 2]] * 2, [[5, 6, 7]] * 2)
    assert site.commands.count("download") == 5


def test_a_file_that_cannot_be_downloaded_stays(site: Site) -> None:
    site.add_from_0_5(0, 1, 2)
    assert site.run(3, failing="download") == {Exit.OK}
    assert site.days() == [[1, 2, 3], [0, 1, 2, 3]]
    assert "it cannot be read (access denied)" in site.lines[-1]


def test_failed_and_partial_uploads_displace_nothing(site: Site) -> None:
    site.run(0, 1, 2)
    assert site.run(3, 4, 5, failing="upload") == {Exit.USAGE}
    assert (site.days(), (site.local / NOT_UPLOADED).exists()) == ([[0, 1, 2]] * 2, True)

    site.run(6)
    assert (site.days(), (site.local / NOT_UPLOADED).exists()) == ([[1, 2, 6]] * 2, False)


@pytest.mark.parametrize("failing", ["lsf", "deletefile"])
def test_retries_after_a_failed_remote_retention_displace_no_earlier_day(site: Site, failing: str) -> None:
    site.run(0, 1, 2)
    assert site.run(3, 3.01, 3.02, 3.03, failing=failing) == {Exit.DEGRADED}
    assert site.days()[0] == [1, 2, 3.01, 3.02, 3.03]


@pytest.mark.deep
@pytest.mark.parametrize("wrong", [-20_000, 20_000])
def test_a_backup_with_a_wrong_date_is_deleted_in_creation_order(site: Site, wrong: int) -> None:
    days = [0, 1, 2, wrong, 4, 5, 6]
    for number, day in enumerate(days, 1):
        site.run(day)
        assert all(set(kept) >= set(days[:number][-3:]) for kept in site.days())
    assert site.days() == [[4, 5, 6]] * 2


def test_an_outdated_record_of_the_order_deletes_no_recent_backup(site: Site) -> None:
    site.run(0, 1, 2)
    site.add_from_0_5(3, 4)
    site.run(5)
    assert [kept[-3:] for kept in site.days()] == [[3, 4, 5]] * 2


def test_a_run_removes_the_files_of_a_killed_run_but_not_of_a_running_one(site: Site) -> None:
    (site.local / ".incomplete" / "stale").mkdir(parents=True)
    with site.rotation().locked() as file:
        file.touch()
        assert site.run(0) == {Exit.UNAVAILABLE}
        assert list(file.parent.iterdir()) == [file]
    assert os.listdir(site.local) == [".lock"]


@pytest.mark.parametrize("keep", [1, 2, 7])
@pytest.mark.parametrize("hour", [0, 3, 23.9])
def test_no_pattern_of_runs_shortens_the_covered_time_or_fills_the_disk(keep: int, hour: float) -> None:
    random = Random(keep)
    time = START + timedelta(hours=hour - 3)
    backups = [Backup.taken(time - day * DAY, OURS) for day in range(keep)]

    for _ in range(200):
        time += timedelta(hours=random.choice([0.01, 0.2, 0.2, 1, 5, 24]))
        backups.insert(0, Backup.taken(time, OURS))
        kept = retained(backups, keep, DAY)
        assert kept >= set(backups[:keep])

        backups = [each for each in backups if each in kept]
        assert keep - 1 - TOLERANCE <= (time - backups[-1].time) / DAY <= keep + 1
        assert len(backups) <= 2 * keep


def run_with_fault(site: Site, day: float, step: int, fault: type[BaseException] | None) -> bool:
    """Raise `fault` before or after one operation of a run, or repeat that operation. Return whether it was reached."""
    steps = count()

    def faulty(operation: Callable) -> Callable:
        def call(*arguments, **options):
            if next(steps) == step and fault:
                raise fault
            result = operation(*arguments, **options)
            if next(steps) == step:
                if fault:
                    raise fault
                return operation(*arguments, **options)
            return result

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(OSError, Killed):
        operations = {
            os: "replace fsync unlink listdir",
            locations: "rclone rclone_log read_origin",
            run: "read_origin",
        }
        for module, names in operations.items():
            for name in names.split():
                patch.setattr(module, name, faulty(getattr(module, name)))
        site.run(day)
    return next(steps) > step


@pytest.mark.deep
@pytest.mark.parametrize("fault", [OSError, Killed, None])
def test_a_failure_or_repetition_of_any_step_loses_no_needed_backup(site: Site, fault, monkeypatch) -> None:
    # Opening thousands of real backups would be slow, so each file contains only its origin.
    site.contents = {origin: origin.encode() for origin in site.contents}
    for module in (locations, run):
        monkeypatch.setattr(module, "read_origin", Path.read_text)

    for step in count():
        site.clear(site.local, site.bucket)
        site.add_from_0_5(-1, origin=LOST)
        site.add_from_0_5(0, 1, 2)
        site.run(-2, origin=RECOVERED, failing="upload")
        if not run_with_fault(site, 3, step, fault):
            break

        for retry in (3.01, 3.02):
            run_with_fault(site, retry, step, fault)
        assert all({1, 2} <= set(kept) for kept in site.days())

        assert site.run(4, 5, 6) == {Exit.OK}
        assert (site.days(), site.days(LOST), site.days(RECOVERED)) == ([[4, 5, 6]] * 2, [[-1]] * 2, [[-2], []])
    assert step > 50
