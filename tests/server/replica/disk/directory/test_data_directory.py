"""Tests of a node's data directory: its identity, its recorded state, and the directories that are rejected."""

import errno
import json
import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from ostraka_server.replica.disk.directory.data_directory import (
    DataDirectory,
    DirectoryInaccessible,
    DirectoryRefused,
    cluster_id,
)
from ostraka_server.replica.disk.directory.storage import UNREADABLE_ACCESS, FileStorage
from ostraka_server.rules.paxos.formation import Announcement, FormationStage, Identity

GROUPS = (0, 1)


def opened(path: Path, *, cluster: str = "c", node: str = "n1", seed: int = 1) -> DataDirectory:
    return DataDirectory.open(path, cluster=cluster, node=node, groups=GROUPS, random=Random(seed))


def formatted(path: Path) -> Announcement:
    """Format the directory, close it, and return its announcement."""
    directory = opened(path)
    directory.close()
    return directory.announcement


def started(own: Identity) -> Announcement:
    return Announcement(own, FormationStage.STARTED, (own, Identity("n2", ((0, 5), (1, 2**63)))))


def belonging(path: Path) -> None:
    """Make the directory that of a member of a cluster."""
    directory = opened(path)
    directory.record(started(directory.announcement.identity))
    directory.close()


def edit(path: Path, change: Callable[[dict[str, object]], object]) -> None:
    file = path / "identity.json"
    content = json.loads(file.read_text())
    change(content)
    file.write_text(json.dumps(content))


def test_missing_directory_is_created_and_formatted(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "data"
    announcement = formatted(path)
    assert announcement.stage is FormationStage.FORMATTED
    assert announcement.identity.node == "n1"
    assert [group for group, _ in announcement.identity.replicas] == [0, 1]
    assert all(0 < replica < 2**63 + 1 for _, replica in announcement.identity.replicas)
    assert path.stat().st_mode & 0o777 == 0o700


def test_identity_does_not_depend_on_later_random_seeds(tmp_path: Path) -> None:
    first = formatted(tmp_path)
    again = opened(tmp_path, seed=2)
    assert again.announcement == first
    again.close()


def test_recorded_announcement_survives_a_reopen(tmp_path: Path) -> None:
    directory = opened(tmp_path)
    announcement = started(directory.announcement.identity)
    directory.record(announcement)
    directory.close()
    again = opened(tmp_path)
    assert again.announcement == announcement
    again.close()


def test_directory_is_locked_by_one_process_at_a_time(tmp_path: Path) -> None:
    directory = opened(tmp_path)
    with pytest.raises(DirectoryInaccessible, match="in use by another process"):
        opened(tmp_path)
    directory.close()
    opened(tmp_path).close()


def test_rejected_directory_is_unlocked(tmp_path: Path) -> None:
    belonging(tmp_path)
    with pytest.raises(DirectoryRefused):
        opened(tmp_path, node="n2")
    opened(tmp_path).close()


@pytest.mark.parametrize(("cluster", "node"), [("c", "n2"), ("other", "n1")])
def test_directory_of_another_node_is_rejected_and_names_its_owner(tmp_path: Path, cluster: str, node: str) -> None:
    belonging(tmp_path)
    with pytest.raises(DirectoryRefused, match=r"belongs to node 'n1' of cluster 'c'") as caught:
        opened(tmp_path, cluster=cluster, node=node)
    assert str(tmp_path) in str(caught.value)


@pytest.mark.parametrize(("cluster", "node"), [("c", "n2"), ("other", "n1")])
def test_the_names_of_a_node_that_never_had_a_cluster_can_be_corrected(tmp_path: Path, cluster: str, node: str) -> None:
    mistyped = formatted(tmp_path)
    corrected = opened(tmp_path, cluster=cluster, node=node, seed=2)
    corrected.close()
    assert corrected.announcement.identity.node == node
    assert corrected.announcement.identity.replicas != mistyped.identity.replicas

    (tmp_path / "group-1.db").touch()
    with pytest.raises(DirectoryRefused, match="belongs to node"):
        opened(tmp_path)


def test_directory_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("chapter 1")
    with pytest.raises(DirectoryInaccessible, match=r"thesis\.tex"):
        opened(tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["LOCK", "thesis.tex"]


def test_members_directory_without_its_identity_is_rejected(tmp_path: Path) -> None:
    formatted(tmp_path)
    (tmp_path / "log").mkdir()
    (tmp_path / "identity.json").unlink()
    with pytest.raises(
        DirectoryInaccessible, match=r"no identity\.json.*`ostraka node replace NAME`.*`ostraka recover`"
    ):
        opened(tmp_path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: "",
        lambda text: text[: len(text) // 2],
        lambda text: "[]",
        lambda text: "null",
        lambda text: "{}",
        lambda text: text.replace("FORMATTED", "STARTED"),
        lambda text: text.replace('"n1"', '"n9"', 1),
        lambda text: text.replace('"checksum"', '"cheksum"'),
    ],
)
def test_damaged_identity_is_rejected_and_names_the_file(tmp_path: Path, damage: Callable[[str], str]) -> None:
    formatted(tmp_path)
    file = tmp_path / "identity.json"
    file.write_text(damage(file.read_text()))
    with pytest.raises(DirectoryRefused, match="damaged") as caught:
        opened(tmp_path)
    assert str(file) in str(caught.value)
    assert "`ostraka node replace NAME`" in str(caught.value)


@pytest.mark.deep
def test_every_flipped_byte_of_the_identity_is_detected_or_harmless(tmp_path: Path) -> None:
    announcement = formatted(tmp_path)
    file = tmp_path / "identity.json"
    intact = file.read_bytes()
    for place in range(len(intact)):
        file.write_bytes(intact[:place] + bytes([intact[place] ^ 1]) + intact[place + 1 :])
        try:
            directory = opened(tmp_path)
        except DirectoryRefused:
            continue
        assert directory.announcement == announcement
        directory.close()


def test_another_format_is_rejected_and_names_its_version(tmp_path: Path) -> None:
    formatted(tmp_path)
    edit(tmp_path, lambda content: content.__setitem__("format", 3))
    with pytest.raises(DirectoryRefused, match="format 3"):
        opened(tmp_path)


class Crash(Exception):
    """A simulated crash of the process."""


@pytest.mark.parametrize("step", ["open", "fsync", "rename"])
def test_crash_while_recording_keeps_the_previous_state(
    tmp_path: Path, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = opened(tmp_path)
    before = directory.announcement

    def crash(*args: object, **kwargs: object) -> None:
        raise Crash

    with monkeypatch.context() as patched:
        patched.setattr(os, step, crash)
        with pytest.raises(Crash):
            directory.record(started(before.identity))
    assert directory.announcement == before, "a state that is not durable must not be announced"
    directory.close()
    again = opened(tmp_path)
    assert again.announcement == before
    again.record(started(before.identity))
    again.close()


@pytest.mark.parametrize("step", ["fsync", "rename"])
def test_formatting_can_be_repeated_after_a_crash(tmp_path: Path, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "data"
    path.mkdir()

    def crash(*args: object, **kwargs: object) -> None:
        raise Crash

    with monkeypatch.context() as patched:
        patched.setattr(os, step, crash)
        with pytest.raises(Crash):
            opened(path)
    assert formatted(path).stage is FormationStage.FORMATTED


def test_record_syncs_the_file_then_renames_it_then_syncs_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = opened(tmp_path)
    done: list[str] = []
    fsync, rename = os.fsync, os.rename

    def synced(descriptor: int) -> None:
        done.append(f"sync {Path(os.readlink(f'/proc/self/fd/{descriptor}')).name}")
        fsync(descriptor)

    def renamed(old: str, new: str, **directories: int) -> None:
        done.append(f"rename {old}")
        rename(old, new, **directories)

    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "rename", renamed)
    directory.record(started(directory.announcement.identity))
    directory.close()
    assert done == ["sync identity.json.new", "rename identity.json.new", f"sync {tmp_path.name}"]


def test_parents_of_a_new_directory_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    fsync = os.fsync

    def note(descriptor: int) -> None:
        synced.append(Path(os.readlink(f"/proc/self/fd/{descriptor}")))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    formatted(tmp_path / "deep" / "data")
    assert {tmp_path, tmp_path / "deep", tmp_path / "deep" / "data"} <= set(synced)


def test_cluster_id_depends_on_the_replicas_of_its_members() -> None:
    one, two = Identity("n1", ((0, 1), (1, 2))), Identity("n2", ((0, 3), (1, 4)))
    other = Identity("n2", ((0, 3), (1, 5)))
    assert cluster_id((one, two)) == cluster_id((two, one))
    assert cluster_id((one, two)) != cluster_id((one, other))
    assert 0 < cluster_id((one, two)) < 2**63


@pytest.mark.parametrize(
    "entry", ["lost+found", ".snapshot", ".zfs", "System Volume Information", "@eaDir", "log/lost+found"]
)
def test_entries_that_come_with_a_volume_are_ignored_and_kept(tmp_path: Path, entry: str) -> None:
    (tmp_path / entry).mkdir(parents=True)
    (tmp_path / ".keep").touch()
    assert formatted(tmp_path).stage is FormationStage.FORMATTED
    assert (tmp_path / entry).is_dir() and (tmp_path / ".keep").exists()


@pytest.mark.parametrize(("file", "named"), [("group-1.db", "group-1.db"), ("log/segment", "log"), ("log", "log")])
def test_entries_of_a_volume_do_not_excuse_other_files(tmp_path: Path, file: str, named: str) -> None:
    (tmp_path / "lost+found").mkdir()
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    with pytest.raises(DirectoryInaccessible, match=f"contains {named} but no identity.json"):
        opened(tmp_path)


def test_an_identity_that_cannot_be_examined_is_not_reported_as_missing(tmp_path: Path) -> None:
    formatted(tmp_path)
    (tmp_path / "identity.json").unlink()
    (tmp_path / "identity.json").symlink_to("identity.json")  # Every access now fails, even for root.
    with pytest.raises(DirectoryInaccessible, match=os.strerror(errno.ELOOP)):
        opened(tmp_path)


def test_an_access_mode_that_cannot_be_examined_is_not_taken_for_off(tmp_path: Path) -> None:
    (tmp_path / "access.json").symlink_to("access.json")
    assert FileStorage(tmp_path).access() == UNREADABLE_ACCESS
