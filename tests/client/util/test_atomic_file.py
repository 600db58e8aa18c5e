"""Replacing a file on shares that lack a part of POSIX, and next to the files of other writers."""

import errno
import fcntl
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from ostraka._util import atomic_file_posix
from ostraka._util.atomic_file import replacing


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "backup").write_bytes(b"old")
    return tmp_path / "backup"


def write(file: Path, mode: int | None = None) -> None:
    with replacing(file, mode) as out:
        out.write(b"new")


def contents(file: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in file.parent.iterdir()}


def failing(code: int) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    return fail


def fail_directory_syncs(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda fd: (failing(code) if stat.S_ISDIR(os.fstat(fd).st_mode) else fsync)(fd))


@pytest.mark.parametrize("mode", [None, 0o600])
def test_a_share_that_assigns_its_own_owner_keeps_no_temporary_file(file: Path, monkeypatch, mode: int | None) -> None:
    (file.parent / "backup.partial").write_bytes(b"of a killed process")
    user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: user)
    write(file, mode)
    assert contents(file) == {"backup": b"new"}


@pytest.mark.parametrize("code", [errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL])
def test_a_share_needs_no_locks_modes_or_directory_syncs(file: Path, monkeypatch, code: int) -> None:
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOLCK))
    monkeypatch.setattr(os, "fchmod", failing(code))
    fail_directory_syncs(monkeypatch, code)
    with replacing(file) as slow:
        slow.write(b"slow")
        write(file)
    assert contents(file) == {"backup": b"slow"}


def test_a_directory_sync_that_fails_is_reported(file: Path, monkeypatch) -> None:
    fail_directory_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output error"):
        write(file)


def test_a_failure_to_delete_does_not_hide_why_a_write_failed(file: Path, monkeypatch) -> None:
    monkeypatch.setattr(Path, "unlink", failing(errno.EPERM))
    monkeypatch.setattr(os, "fsync", failing(errno.ENOSPC))
    with pytest.raises(OSError, match="No space left"):
        write(file)


def test_files_that_cannot_be_deleted_are_skipped_up_to_a_limit(file: Path, monkeypatch) -> None:
    monkeypatch.setattr(atomic_file_posix, "PARTIAL_FILES_MAX", 2)
    monkeypatch.setattr(Path, "unlink", failing(errno.EPERM))
    (file.parent / "backup.partial").write_bytes(b"first")
    write(file)
    assert contents(file) == {"backup": b"new", "backup.partial": b"first"}

    (file.parent / "backup.2.partial").touch()
    with pytest.raises(FileExistsError, match=r"delete the files backup\*\.partial"):
        write(file)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_a_link_with_the_temporary_name_is_not_written_through(file: Path, link: Callable[[Path, Path], None]) -> None:
    other = file.with_name("other")
    other.write_bytes(b"other")
    link(other, file.with_name("backup.partial"))
    write(file)
    assert (file.read_bytes(), other.read_bytes()) == (b"new", b"other")


def test_a_new_file_that_another_writer_deletes_before_it_is_locked_is_not_used(file: Path, monkeypatch) -> None:
    flock = fcntl.flock

    def after_another_writer(descriptor: int, operation: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        write(file)
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", after_another_writer)
    with replacing(file) as out:
        out.write(b"last")
    assert contents(file) == {"backup": b"last"}


def test_a_new_file_gets_the_previous_group_even_if_it_cannot_get_the_owner(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mode, inode, device, links, owner, group, *rest = file.stat()
    previous = os.stat_result((mode, inode, device, links, owner + 1, group + 1, *rest))
    groups = []

    def change_only_the_group(descriptor: int, new_owner: int, new_group: int) -> None:
        if new_owner != -1:
            raise PermissionError
        groups.append(new_group)

    monkeypatch.setattr(os, "fchown", change_only_the_group)
    with file.open() as opened:
        atomic_file_posix._copy_permissions(previous, opened.fileno())
    assert groups == [group + 1]
