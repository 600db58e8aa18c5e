"""Tests the model of power losses on hand-made traces."""

from pathlib import Path
from random import Random

import pytest

from tests.e2e.checkers.power import Disk, power_losses
from tests.e2e.checkers.strace import Syscall

ROOT = Path("/d")


def _calls(*calls: tuple[str, str, str, bytes]) -> list[Syscall]:
    """Build a trace from the name, the paths or target, the options and the data of each call."""
    return [
        Syscall(name, paths.split()[0], data, order, order, 0.0, 0.0, 0, tuple(paths.split()), options)
        for order, (name, paths, options, data) in enumerate(calls)
    ]


CREATE = ("openat", "/d/new", "O_RDWR|O_CREAT, 0600", b"")
WRITE = ("pwrite64", "/d/new", "3, 0", b"all")
SYNC = ("fdatasync", "/d/new", "", b"")
RENAME = ("rename", "/d/new /d/file", "", b"")
SYNC_NAMES = ("fsync", "/d", "", b"")


def _survivors(tmp_path: Path, *calls: tuple[str, str, str, bytes]) -> set[tuple[tuple[str, bytes], ...]]:
    """Return every directory state that a power loss after these calls can leave."""
    disk = Disk(ROOT)
    for change in disk.changes(_calls(*calls)):
        disk.apply(change.call)
    found = set()
    for seed in range(40):
        left = tmp_path / str(seed)
        disk.write_survivors(left, Random(seed))
        found.add(tuple((each.name, each.read_bytes()) for each in sorted(left.iterdir())))
    return found


def test_a_file_that_is_synced_before_its_rename_is_complete_or_absent(tmp_path: Path) -> None:
    begun = {(), (("new", b"all"),)}
    assert _survivors(tmp_path / "a", CREATE, WRITE, SYNC) == begun
    assert _survivors(tmp_path / "b", CREATE, WRITE, SYNC, RENAME) == {*begun, (("file", b"all"),)}
    assert _survivors(tmp_path / "c", CREATE, WRITE, SYNC, RENAME, SYNC_NAMES) == {(("file", b"all"),)}


def test_a_file_that_is_renamed_before_its_sync_may_be_empty(tmp_path: Path) -> None:
    assert _survivors(tmp_path, CREATE, WRITE, RENAME, SYNC_NAMES) == {(("file", b""),), (("file", b"all"),)}


def test_a_failed_sync_or_a_sync_of_another_file_is_ignored(tmp_path: Path) -> None:
    disk, calls = Disk(ROOT), _calls(CREATE, WRITE, SYNC, ("fdatasync", "/elsewhere/new", "", b""))
    assert [change.call.name for change in disk.changes(calls)] == ["openat", "pwrite64", "fdatasync"]
    failed = Syscall("fdatasync", "/d/new", b"", 9, 9, 0.0, 0.0, -1)
    assert disk.changes([failed]) == []


def test_directories_files_and_sizes_are_tracked(tmp_path: Path) -> None:
    calls = (
        ("mkdir", "/d/log", "0700", b""),
        SYNC_NAMES,
        ("openat", "/d/log/1", "O_RDWR|O_CREAT|O_EXCL, 0600", b""),
        ("fallocate", "/d/log/1", "0, 0, 4", b""),
        ("write", "/d/log/1", "2", b"ab"),
        ("ftruncate", "/d/log/1", "5", b""),
        ("fsync", "/d/log/1", "", b""),
        ("fsync", "/d/log", "", b""),
    )
    disk = Disk(ROOT)
    for change in disk.changes(_calls(*calls)):
        disk.apply(change.call)
    disk.write_survivors(tmp_path / "left", Random(0))
    assert (tmp_path / "left" / "log" / "1").read_bytes() == b"\0\0\0\0a"


def test_an_unknown_call_is_an_error() -> None:
    with pytest.raises(ValueError, match="link of /d/new"):
        Disk(ROOT).apply(*_calls(("link", "/d/new /d/file", "", b"")))


def test_every_kind_of_crash_point_is_chosen() -> None:
    calls = _calls(CREATE, WRITE, SYNC, RENAME, SYNC_NAMES, CREATE, WRITE, SYNC, RENAME)
    kinds = [kind for kind, _, _ in power_losses(ROOT, calls, 1, Random(0))]
    assert sorted(kinds) == ["fdatasync new", "fsync d", "openat new", "rename new"]
