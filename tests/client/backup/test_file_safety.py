"""A failed, killed or concurrent writer never damages a backup, and readers and writers do not make each other fail."""

import errno
import gzip
import io
import os
import shutil
import signal
import sqlite3
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ostraka.backup import _database as database
from ostraka.backup import reader
from ostraka.backup._writer import BackupWriter, CutWriter
from ostraka.backup.errors import BackupBusy, BackupChanged, BackupFileError, NewerFormat, NotABackup
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import verify
from tests.client.backup.files import FIRST_MS, SHARDS, append, contents, create, put, row, shop, sql, verified_cuts

CUT = {"time_ms": FIRST_MS, "shards": SHARDS}


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(database, "LOCK_WAIT_S", 0)


@pytest.fixture
def path(tmp_path):
    return shop(tmp_path / "shop.db")


@pytest.mark.deep
@pytest.mark.parametrize("name", ["a?mode=memory", "a#b", "100%41", "größe 備份.db", ":memory:", "file:x"])
def test_a_backup_is_one_private_file_with_any_name(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    assert len(verified_cuts(shop(Path(name)))) == 3
    assert os.listdir() == [name]
    assert stat.S_IMODE(os.stat(name).st_mode) == 0o600


def test_a_symbolic_link_is_followed(path):
    link = path.with_name("latest.db")
    link.symlink_to(path.name)
    create(link, [row(b"a")])
    append(link)
    assert link.is_symlink()
    assert verified_cuts(path) == [[row(b"a")]] * 2


def test_writers_that_do_not_commit_change_nothing(path):
    before = contents(path.parent)
    with BackupWriter(path) as first, CutWriter(path) as second:
        first.add_rows([row(b"a")])
        second.add_events([put(b"a")])
        with pytest.raises(NotABackup, match="incomplete backup"):
            BackupReader(f"{path}.partial")
    assert contents(path.parent) == before


def test_a_writer_that_has_lost_input_cannot_commit(path):
    before = contents(path.parent)
    with BackupWriter(path) as writer:
        with pytest.raises(ValueError, match="twice"):
            writer.add_rows([row(b"a"), row(b"a"), row(b"b")])
        with pytest.raises(BackupFileError, match="has failed"):
            writer.commit(**CUT)
    assert contents(path.parent) == before


def test_a_failed_sync_keeps_the_old_backup(path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    before = contents(path.parent)
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(BackupFileError, match=r"cannot write .*shop\.db: No space left"):
        create(path)
    assert contents(path.parent) == before


def in_process(path, code):
    """Run `code` in a process of its own, with the functions of `files.py` and with `path`."""
    prelude = "import os, resource, sys\nfrom tests.client.backup.files import *\npath = Path(sys.argv[1])\n"
    command = [sys.executable, "-c", prelude + code, str(path)]
    return subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)


@pytest.mark.deep
def test_a_full_disk_changes_nothing(path):
    before = contents(path.parent)
    result = in_process(
        path,
        """
resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))
for write, change in ((create, row), (append, put)):
    try:
        write(path, [change(b"%d" % number, bytes(1000)) for number in range(300)])
    except OSError as error:
        print(error)
""",
    )
    assert result.stdout.count("check the free space") == 2, result
    assert contents(path.parent) == before


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """A directory in which one process was killed while it was replacing a backup and appending to it."""
    path = shop(tmp_path_factory.mktemp("killed") / "shop.db")
    expected, before = verified_cuts(path), path.read_bytes()
    result = in_process(
        path,
        """
from ostraka.backup import _lease_versions as lease_versions
replacement = BackupWriter(path)
replacement.add_rows([row(b"a")])
lease_versions.record = lambda *arguments: os.kill(os.getpid(), 9)
append(path, [put(b"orders/%d" % number, bytes(50_000)) for number in range(100)])
""",
    )
    assert result.returncode == -signal.SIGKILL, result
    assert sorted(os.listdir(path.parent)) == ["shop.db", "shop.db-journal", "shop.db.partial"]
    assert path.read_bytes() != before
    return path.parent, expected


@pytest.fixture
def after_kill(killed, tmp_path):
    return shutil.copytree(killed[0], tmp_path / "copy") / "shop.db"


@pytest.mark.deep
def test_a_reader_undoes_a_killed_append(killed, after_kill):
    assert verified_cuts(after_kill) == killed[1]
    assert not Path(f"{after_kill}-journal").exists()


@pytest.mark.deep
def test_a_killed_append_is_undone_in_a_copy_if_the_medium_is_read_only(killed, after_kill, monkeypatch):
    def uri_of(path, options):  # Permissions would not stop root.
        return database.uri_of(path, "mode=ro" if path == after_kill else options)

    monkeypatch.setattr(reader, "uri_of", uri_of)
    before = contents(after_kill.parent)
    assert verified_cuts(after_kill) == killed[1]
    assert contents(after_kill.parent) == before


@pytest.mark.deep
def test_an_update_continues_after_a_killed_append(killed, after_kill):
    assert append(after_kill).number == 4
    assert verified_cuts(after_kill) == [*killed[1], killed[1][-1]]


@pytest.mark.deep
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_new_backup_is_not_affected_by_the_files_of_a_killed_process(after_kill, is_deleted):
    if is_deleted:
        after_kill.unlink()
    create(after_kill, [row(b"b")])
    assert os.listdir(after_kill.parent) == ["shop.db"]
    assert verified_cuts(after_kill) == [[row(b"b")]]


def test_of_two_concurrent_backups_the_last_one_remains(path):
    with BackupWriter(path) as slow:
        slow.add_rows([row(b"slow")])
        create(path, [row(b"fast")])
        assert verified_cuts(path) == [[row(b"fast")]]
        slow.commit(**CUT)
    assert verified_cuts(path) == [[row(b"slow")]]
    assert os.listdir(path.parent) == ["shop.db"]


@pytest.mark.parametrize("other", [append, create, Path.unlink])
def test_a_cut_is_rejected_if_the_file_has_changed(path, other):
    with CutWriter(path) as writer:
        writer.add_events([put(b"a")])
        other(path)
        before = contents(path.parent)
        with pytest.raises(BackupChanged):
            writer.commit(**CUT)
    assert contents(path.parent) == before


@pytest.mark.deep
@pytest.mark.parametrize(("kind", "lock"), [(CutWriter, "begin"), (BackupWriter, "begin immediate")])
def test_a_commit_can_be_repeated_while_another_program_has_a_lock(path, kind, lock):
    with kind(path) as writer, closing(sqlite3.connect(path)) as other:
        writer.add_events([put(b"a")]) if kind is CutWriter else writer.add_rows([row(b"a")])
        other.execute(lock)
        other.execute("select * from kv").fetchall()
        with pytest.raises(BackupBusy):
            writer.commit(**CUT)
        assert len(verified_cuts(path)) == 3
        other.rollback()
        writer.commit(**CUT)
    assert row(b"a") in verified_cuts(path)[-1]


@pytest.mark.deep
def test_readers_keep_their_cuts_while_the_file_is_extended_and_replaced(path, monkeypatch):
    monkeypatch.setattr(reader, "PAGE_ROWS", 1)
    expected = verified_cuts(path)[-1]

    def change_every_key(_=None):
        append(path, [put(key, b"changed") for key, *_ in expected])

    with BackupReader(path) as backup:
        rows = backup.rows(backup.latest)
        first = next(rows)
        change_every_key()
        changes = iter([change_every_key] * 6)
        verify(backup, lambda done: next(changes, int)())
        second = next(rows)
        create(path)
        assert [first, second, *rows] == expected


def _foreign(path):
    sql(path, "pragma journal_mode = wal")
    sql(path, "create table kv (key, value)")


@pytest.mark.deep
@pytest.mark.parametrize(
    ("write", "kind", "message"),
    [
        (_foreign, NotABackup, "is a SQLite database, but not a backup"),
        (lambda path: path.write_text('{"key":"k","value":"v"}\n' * 9), NotABackup, "use `ostraka load`"),
        (lambda path: path.write_text("x"), NotABackup, "is not a backup"),
        (
            lambda path: path.write_bytes(gzip.compress(shop(path).read_bytes())),
            NotABackup,
            "unpack it if it is compressed",
        ),
        (lambda path: sql(shop(path), "pragma user_version = 2"), NewerFormat, "format 2.*use a newer release"),
    ],
)
def test_other_files_are_rejected_and_left_unchanged(tmp_path, write, kind, message):
    write(path := tmp_path / "other")
    before = contents(tmp_path)
    for opener in (BackupReader, CutWriter, lambda path: BackupReader.from_stream(io.BytesIO(path.read_bytes()))):
        with pytest.raises(kind, match=message):
            opener(path)
    with pytest.raises(kind, match="remove it, or choose another path"):
        BackupWriter(path)
    assert contents(tmp_path) == before

    with BackupWriter(path, overwrite=True) as writer:
        writer.commit(**CUT)
    assert (verified_cuts(path), os.listdir(tmp_path)) == ([[]], ["other"])


@pytest.mark.parametrize("length", [0, 5000])
def test_an_empty_or_truncated_backup_can_be_replaced(path, length):
    os.truncate(path, length)
    create(path)
    assert verified_cuts(path) == [[]]


def test_a_pipe_is_not_replaced(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(BackupFileError, match="not a regular file"):
        BackupWriter(tmp_path / "pipe", overwrite=True)


def test_a_stream_leaves_no_temporary_file(path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(temporary := tmp_path_factory.mktemp("temporary")))
    with pytest.raises(BackupFileError, match="standard input is damaged: it is truncated"):
        BackupReader.from_stream(io.BytesIO(path.read_bytes()[:-1]))
    with BackupReader.from_stream(io.BytesIO(path.read_bytes())) as backup:
        assert os.listdir(temporary) == []
        verify(backup)
