"""The code paths that only macOS or Windows take, with those systems' calls replaced by fakes."""

import errno
import fcntl
import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ostraka._util.atomic_file import replacing
from ostraka._util.clock import BootClock
from ostraka_cli import app
from ostraka_server.base import file_system
from ostraka_server.replica.disk.log.files import PosixDirectory

F_FULLFSYNC = 51


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Imitate macOS, and record each sync."""
    calls: list[str] = []
    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.delattr(os, "posix_fallocate")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: calls.append({F_FULLFSYNC: "full"}[command]))
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    return calls


def fail_full_syncs(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def fail(*_: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "fcntl", fail)


def test_the_log_flushes_the_drive_and_its_new_files_hold_zeros(syncs: list[str], tmp_path: Path) -> None:
    directory = PosixDirectory(tmp_path)
    with closing(directory.create("segment", 100)) as file:
        assert file.read(0, 200) == bytes(100)
        file.sync()
    directory.sync()
    assert syncs == ["full", "full"]


def test_a_file_system_without_full_syncs_gets_fsync(syncs: list[str], monkeypatch, tmp_path: Path) -> None:
    fail_full_syncs(monkeypatch, errno.ENOTSUP)
    file_system.sync_directory(tmp_path)
    assert syncs == ["fsync"]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_failed_full_sync_is_not_hidden_by_fsync(syncs: list[str], monkeypatch, tmp_path: Path, code: int) -> None:
    fail_full_syncs(monkeypatch, code)
    with pytest.raises(OSError, match=os.strerror(code)):
        file_system.sync_directory(tmp_path)
    assert syncs == []


@pytest.mark.parametrize(
    ("absent", "expected"),
    [((), time.CLOCK_BOOTTIME), (("CLOCK_BOOTTIME",), time.CLOCK_MONOTONIC), (("clock_gettime",), -1.0)],
    ids=["Linux", "macOS", "Windows"],
)
def test_each_system_uses_its_clock_that_counts_a_suspend(monkeypatch, absent: tuple[str, ...], expected) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(time, "clock_gettime", float)
        patched.setattr(time, "perf_counter", lambda: -1.0)
        for name in absent:
            patched.delattr(time, name)
        reading = BootClock().now()
    assert reading == expected


@pytest.fixture
def backup(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """An existing file, on a system without `fcntl`."""
    monkeypatch.setitem(sys.modules, "fcntl", None)
    (tmp_path / "backup").write_bytes(b"old")
    return tmp_path / "backup"


def test_concurrent_writers_each_replace_the_whole_file_after_closing_theirs(backup: Path, monkeypatch) -> None:
    replace, closed = Path.replace, []
    monkeypatch.setattr(Path, "replace", lambda *paths: (closed.append((quick.closed, slow.closed)), replace(*paths)))
    with replacing(backup) as slow:
        slow.write(b"slow\n")
        with replacing(backup) as quick:
            quick.write(b"quick\n")
        assert backup.read_bytes() == b"quick\n"
    assert (backup.read_bytes(), os.listdir(backup.parent)) == (b"slow\n", ["backup"])
    assert closed == [(True, False), (True, True)]


def test_a_failed_writer_leaves_the_old_file_and_nothing_else(backup: Path) -> None:
    def interrupted() -> None:
        with replacing(backup) as out:
            out.write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert (backup.read_bytes(), os.listdir(backup.parent)) == (b"old", ["backup"])


@pytest.fixture
def pipe() -> Iterator[object]:
    reader, writer = os.pipe()
    with open(reader), open(writer, "w") as stream:
        yield stream


@pytest.mark.parametrize(
    ("platform", "filename", "code"), [("win32", None, 141), ("win32", "bad?name", 2), ("linux", None, 2)]
)
def test_einval_from_a_pipe_is_a_broken_pipe_on_windows(monkeypatch, pipe, platform, filename, code) -> None:
    def write(_: bytes) -> None:
        raise OSError(errno.EINVAL, "Invalid argument", filename)

    monkeypatch.setattr("ostraka_cli.common.session.write", write)
    with monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", pipe)
        patched.setattr(app, "sys", type("Sys", (), vars(sys) | {"platform": platform}))
        assert app.run(["version"]) == code
