"""deploy/backup.sh keeps only verified backups, and deletes old ones only after it has saved a new one.

Stand-ins replace `ostraka` and `rclone` here. test_systemd.py and test_chart_backups.py run the real programs.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.repo.sources import ROOT

STAND_IN = """#!/bin/sh
echo "$2" $4 >> "$3"
[ "$2" != "$FAILING" ] || exit 4
[ "$5" != --upload ] || BACKUP_FILE=$3 sh -c "$6" || exit 2
"""
"""Appends its subcommand and option to the backup, and fails if the variable FAILING names that subcommand."""
RCLONE = """#!/bin/sh
[ "$1" != "$FAILING" ] || exit 1
case $1 in copy) cp "$3" "$4" ;; lsf) ls "$4" ;; deletefile) rm "$3" ;; *) exit 1 ;; esac
"""
"""Uses a local directory as the remote."""
OLD = {f"ostraka-2020010{day}T030000Z.db" for day in (1, 2, 3)}
UNRELATED = {"ostraka-before-upgrade.db", "notes.txt"}


@pytest.fixture
def backups(tmp_path: Path) -> Path:
    for name, script in (("ostraka", STAND_IN), ("rclone", RCLONE)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    directory = tmp_path / "daily backups"
    directory.mkdir()
    for name in OLD | UNRELATED:
        (directory / name).touch()
    return directory


@pytest.fixture
def remote(backups: Path) -> Path:
    return shutil.copytree(backups, backups.with_name("the remote"))


def back_up(directory: Path, keep: str, failing: str = "", **variables: str | Path) -> int:
    """Run the script, and return its exit code."""
    variables |= {"PATH": f"{directory.parent}:{os.defpath}", "FAILING": failing}
    return subprocess.run([ROOT / "deploy" / "backup.sh", directory, keep], env=variables).returncode


def files(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()} - {".lock", ".order", ".remote-order"}


@pytest.mark.parametrize("keep", [1, 2, 4, 10])
def test_the_newest_backups_are_kept(backups: Path, keep: int) -> None:
    assert back_up(backups, str(keep)) == 0
    (new,) = files(backups) - OLD - UNRELATED
    assert (backups / new).read_text() == "create --verify\n"
    assert files(backups) == {new, *sorted(OLD, reverse=True)[: keep - 1], *UNRELATED}


def test_the_new_backup_is_kept_although_another_has_a_later_date(backups: Path) -> None:
    (backups / "ostraka-99990101T030000Z.db").touch()
    assert back_up(backups, "1") == 0
    (kept,) = files(backups) - UNRELATED
    assert (backups / kept).read_text() == "create --verify\n"


@pytest.mark.deep
@pytest.mark.parametrize("wrong", ["99990101T030000Z", "19700101T030000Z"])
def test_a_backup_with_a_wrong_date_is_deleted_in_creation_order(backups: Path, wrong: str) -> None:
    dates, clock = [wrong, "20300101T030000Z", "20300102T030000Z"], backups.parent / "date"
    for number, date in enumerate(dates):
        clock.write_text(f"#!/bin/sh\necho {date}\n")
        clock.chmod(0o755)
        assert back_up(backups, "2") == 0
        assert files(backups) >= {f"ostraka-{each}.db" for each in dates[: number + 1][-2:]}
    assert len(files(backups) - UNRELATED) == 2


def test_a_failed_run_leaves_no_file_and_deletes_none(backups: Path) -> None:
    assert back_up(backups, "1", "create") == 4
    assert files(backups) == OLD | UNRELATED


@pytest.mark.deep
def test_the_files_of_a_killed_run_are_removed(backups: Path) -> None:
    (backups / ".incomplete").mkdir()
    (backups / ".incomplete" / "partial.db").touch()
    assert back_up(backups, "1") == 0
    assert len(files(backups) - UNRELATED) == 1


def test_a_second_run_does_not_disturb_the_first(backups: Path) -> None:
    (backups / ".incomplete").mkdir()
    with (backups / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert back_up(backups, "1") == 3
    assert files(backups) == OLD | UNRELATED | {".incomplete"}


@pytest.mark.parametrize("keep", ["0", "-1", "", "all"])
def test_an_invalid_number_changes_nothing(backups: Path, keep: str) -> None:
    assert back_up(backups, keep) == 2
    assert files(backups) == OLD | UNRELATED


@pytest.mark.deep
@pytest.mark.parametrize(("setting", "kept"), [("", 1), ("3", 3)])
def test_the_remote_has_a_retention_of_its_own(backups: Path, remote: Path, setting: str, kept: int) -> None:
    assert back_up(backups, "1", BACKUP_REMOTE=remote, BACKUP_REMOTE_KEPT=setting) == 0
    (new,) = files(backups) - UNRELATED
    assert files(remote) == {new, *sorted(OLD, reverse=True)[: kept - 1], *UNRELATED}


@pytest.mark.deep
def test_a_failed_upload_deletes_nothing_and_keeps_one_copy_until_an_upload_succeeds(backups, remote) -> None:
    assert [back_up(backups, "1", "copy", BACKUP_REMOTE=remote) for _ in range(2)] == [2, 2]
    assert (files(backups), files(remote)) == (OLD | UNRELATED | {"not-uploaded.db"}, OLD | UNRELATED)
    assert back_up(backups, "1", BACKUP_REMOTE=remote) == 0
    assert files(backups) == files(remote)


@pytest.mark.deep
@pytest.mark.parametrize("failing", ["lsf", "deletefile"])
def test_a_failed_remote_retention_fails_the_run_but_not_the_local_retention(backups, remote, failing: str) -> None:
    assert back_up(backups, "1", failing, BACKUP_REMOTE=remote) != 0
    (new,) = files(backups) - UNRELATED
    assert files(remote) == {new, *OLD, *UNRELATED}


@pytest.mark.parametrize("variables", [{"BACKUP_REMOTE": "bucket/shop"}, {"BACKUP_REMOTE_KEPT": "0"}])
def test_an_invalid_remote_setting_changes_nothing(backups: Path, variables: dict[str, str]) -> None:
    assert back_up(backups, "1", **variables) == 2
    assert files(backups) == OLD | UNRELATED
