import subprocess
import sys
import threading
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import apsw
import pytest

from ostraka_server.base.file_system import is_disk_full
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.base.values import Delta, KeyFilter, MachineState, Row
from ostraka_server.replica.disk.store import ConnectionFactory, FileFactory, MemoryFactory, Owner, Store, StoreError
from ostraka_server.replica.disk.store import factory as factory_module
from ostraka_server.replica.disk.store.statements import ROWS_MAX

OWNER = Owner(cluster="18446744073709551615", node="n1", group=1)
DIGEST = bytes(range(16))


@pytest.fixture(params=["file", "memory"])
def factory(request: pytest.FixtureRequest, tmp_path: Path) -> ConnectionFactory:
    return FileFactory(tmp_path / "group-1.sqlite") if request.param == "file" else MemoryFactory()


@pytest.fixture
def store(factory: ConnectionFactory) -> Iterator[Store]:
    store = Store.open(factory, OWNER)
    yield store
    store.close()


def row(key: bytes, value: bytes = b"v", version: int = 1) -> Row:
    return Row(key, value, 2, 3, version)


def delta(slot: int, *rows: Row, deleted: tuple[bytes, ...] = ()) -> Delta:
    changes: dict[bytes, Row | None] = {each.key: each for each in rows}
    return Delta({**changes, **dict.fromkeys(deleted)}, (), {}, MachineState(slot, slot + 1, DIGEST, HIGHEST))


def keys(store: Store, start: bytes = b"", end: bytes | None = None) -> list[bytes]:
    with store.scan(start, end, values=True) as rows:
        return [each[0] for each in chain(*rows)]


def test_a_new_store_has_no_state_and_no_rows(store: Store) -> None:
    assert store.state() is None
    assert store.get(b"a") is None
    assert keys(store) == []
    assert store.count(b"", None) == (0, 0)


def test_write_updates_rows_and_state_together(store: Store) -> None:
    store.write(delta(5, row(b"a", b""), row(b"b", b"\0\xff")))
    store.write(delta(9, row(b"b", b"new", 2), row(b"c"), deleted=(b"a", b"never there")))
    assert store.state() == MachineState(9, 10, DIGEST, HIGHEST)
    assert store.get(b"a") is None
    assert store.get(b"b") == row(b"b", b"new", 2)
    assert keys(store) == [b"b", b"c"]


def test_a_write_that_fails_changes_nothing_and_can_be_repeated(store: Store) -> None:
    store.write(delta(5, row(b"a")))
    change = delta(6, row(b"b"), deleted=(b"a",))
    store._writer.execute("CREATE TEMP TRIGGER last BEFORE INSERT ON state BEGIN SELECT RAISE(ABORT, 'no room'); END")
    with pytest.raises(StoreError, match="cannot be read or written: no room"):
        store.write(change)
    assert (store.state(), keys(store)) == (MachineState(5, 6, DIGEST, HIGHEST), [b"a"])
    store._writer.execute("DROP TRIGGER last")
    for _ in range(2):
        store.write(change)
    assert (store.state(), keys(store)) == (MachineState(6, 7, DIGEST, HIGHEST), [b"b"])


def format_of(store: Store) -> str:
    """Return the format number. Releases that support only feature level 4 check it before anything else."""
    ((text,),) = store._writer.execute("SELECT value FROM meta WHERE name = 'format'")
    return str(text)


def test_the_format_is_the_feature_level_of_the_state(store: Store) -> None:
    change = delta(5)
    store.write(change._replace(state=change.state._replace(level=Level.FIRST)))
    assert (store.level, format_of(store)) == (4, "4")
    store.write(delta(6))
    assert (store.level, format_of(store), store.state()) == (
        HIGHEST,
        f"{HIGHEST}",
        MachineState(6, 7, DIGEST, HIGHEST),
    )


def test_crash_before_the_format_is_written_keeps_the_old_state(store: Store) -> None:
    change = delta(6)
    change = change._replace(state=change.state._replace(level=9))
    store._writer.execute("CREATE TEMP TRIGGER last BEFORE INSERT ON meta BEGIN SELECT RAISE(ABORT, 'crash'); END")
    with pytest.raises(StoreError, match="crash"):
        store.write(change)
    assert (store.level, format_of(store), store.state()) == (4, "4", None)
    store._writer.execute("DROP TRIGGER last")
    store.write(change)
    assert (store.level, format_of(store)) == (9, "9")


def test_ranges_are_half_open_and_compare_bytes(store: Store) -> None:
    store.write(delta(1, *(row(key) for key in (b"\0", b"a", b"a\0", b"b", b"\xff"))))
    assert keys(store, b"a", b"b") == [b"a", b"a\0"]
    assert keys(store, b"a\0", None) == [b"a\0", b"b", b"\xff"]
    assert keys(store, b"b", b"b") == []
    assert store.count(b"a", b"b") == (2, 1)
    assert store.count(b"a", None) == (4, 1)


def test_window_ends_after_the_requested_number_of_keys(store: Store) -> None:
    store.write(delta(1, *(row(b"%d" % number) for number in range(5))))
    assert store.window(b"1", None, 2, 1000, values=False).edge == b"3"
    assert store.window(b"1", b"3", 1, 1000, values=False).edge == b"2"
    assert store.window(b"1", b"3", 1, 1000, values=False, descending=True).edge == b"2"
    assert store.window(b"1", b"3", 2, 1000, values=False).edge is None
    assert store.window(b"0x", None, 4, 1000, values=False).edge is None


def test_scan_can_omit_values(store: Store) -> None:
    store.write(delta(1, row(b"a", bytes(1 << 20))))
    with store.scan(b"", None, values=False) as rows:
        assert [*chain(*rows)] == [row(b"a", b"")]


@pytest.mark.scaled
@pytest.mark.parametrize("number", [ROWS_MAX - 1, ROWS_MAX, ROWS_MAX + 1])
def test_flushes_larger_than_a_statement(store: Store, number: int) -> None:
    rows = [row(b"%d" % each) for each in range(number)]
    store.write(delta(1, *rows))
    assert store.count(b"", None) == (number, 1)
    store.write(delta(2, deleted=tuple(each.key for each in rows)))
    assert store.count(b"", None) == (0, 2)


def test_abandoned_scan_does_not_make_later_reads_stale(store: Store) -> None:
    store.write(delta(1, *(row(b"%d" % each) for each in range(100))))
    with store.scan(b"", None, values=True) as rows:
        next(rows)
    store.write(delta(2, row(b"new")))
    assert store.get(b"new") == row(b"new")


def test_file_persists_and_its_wal_is_merged_on_close(tmp_path: Path) -> None:
    path = tmp_path / "a directory #1?" / "s.sqlite"
    path.parent.mkdir()
    store = Store.open(FileFactory(path), OWNER)
    store.write(delta(7, row(b"a")))
    assert store.get(b"a") == row(b"a")  # From now on, both connections use the WAL.
    store.close()
    assert [each.name for each in path.parent.iterdir()] == [path.name]
    again = Store.open(FileFactory(path), OWNER)
    assert (again.state(), again.get(b"a")) == (MachineState(7, 8, DIGEST, HIGHEST), row(b"a"))
    again.close()


def test_a_store_of_a_higher_feature_level_opens_as_it_was_closed(tmp_path: Path) -> None:
    factory = FileFactory(tmp_path / "s.sqlite")
    for slot in (1, 2):
        store = Store.open(factory, OWNER)
        change = delta(slot)
        store.write(change._replace(state=change.state._replace(level=9)))
        store.close()
    assert Store.open(factory, OWNER).state() == MachineState(2, 3, DIGEST, 9)


def test_serialized_image_can_be_reopened() -> None:
    factory = MemoryFactory()
    store = Store.open(factory, OWNER)
    store.write(delta(7, row(b"a")))
    image = factory.serialize()
    store.write(delta(8, row(b"b")))
    again = Store.open(MemoryFactory(image), OWNER)
    assert (again.state(), keys(again)) == (MachineState(7, 8, DIGEST, HIGHEST), [b"a"])
    again.write(delta(8, *(row(b"%d" % each, bytes(5000)) for each in range(100))))
    assert again.count(b"", None) == (101, 8)
    store.close()
    again.close()


def test_writes_come_from_any_thread(tmp_path: Path) -> None:
    store = Store.open(FileFactory(tmp_path / "s.sqlite"), OWNER)
    thread = threading.Thread(target=store.write, args=[delta(1, row(b"a"))])
    thread.start()
    thread.join()
    assert store.get(b"a") == row(b"a")
    store.close()


def test_a_scan_sees_one_checkpoint_while_another_is_written(tmp_path: Path) -> None:
    store = Store.open(FileFactory(tmp_path / "s.sqlite"), OWNER)
    store.write(delta(1, *(row(b"%d" % each) for each in range(10, 90))))
    with store.scan(b"", None, values=True) as rows:
        first = next(rows)
        store.write(delta(2, deleted=tuple(b"%d" % each for each in range(10, 90))))
        assert [*chain(first, *rows)] == [row(b"%d" % each) for each in range(10, 90)]
    assert keys(store) == []
    store.close()


@pytest.mark.deep
@pytest.mark.parametrize("page_bytes", [4096, 8192])
def test_a_long_wal_is_copied_into_the_file_by_an_explicit_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page_bytes: int
) -> None:
    """A failed automatic checkpoint would go unnoticed, and the log would be truncated as if it had succeeded."""
    monkeypatch.setattr(factory_module, "_WAL_BYTES", 50 * 4096)
    path = tmp_path / "group-1.sqlite"
    store = Store.open(FileFactory(path, page_bytes=page_bytes), OWNER)
    assert store._writer.execute("PRAGMA wal_autocheckpoint").fetchone() == (0,)
    for slot in range(1, 40):
        store.write(delta(slot, row(b"%d" % slot, bytes(20_000))))
    assert path.stat().st_size > 30 * 20_000
    assert Path(f"{path}-wal").stat().st_size < 100 * 4096
    store.close()


def test_a_long_wal_is_synced_even_if_a_reader_keeps_it_from_being_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log's next sync would otherwise wait for everything that was written during a scrub or a snapshot."""
    factory, synced = FileFactory(tmp_path / "group-1.sqlite"), []
    store = Store.open(factory, OWNER)
    image = store.pin()
    monkeypatch.setattr("ostraka_server.base.file_system.sync", lambda descriptor: synced.append(factory.wal_size))
    store.write(delta(1, row(b"small")))
    store.write(delta(2, row(b"large", bytes(factory_module._WAL_BYTES))))
    assert synced == [factory.wal_size]
    image.remove()
    store.close()


def test_failed_checkpoint_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: FileFactory, writer: apsw.Connection) -> bool:
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr(factory_module, "_WAL_BYTES", 1)
    monkeypatch.setattr(FileFactory, "save", fail)
    store = Store.open(FileFactory(tmp_path / "group-1.sqlite"), OWNER)
    with pytest.raises(StoreError, match="disk I/O error"):
        store.write(delta(1, row(b"a")))
    store.close()


def test_write_does_not_release_the_file_locks_of_sqlite(tmp_path: Path) -> None:
    """Closing a file drops all of the process's locks on it, including SQLite's.

    Another process that opens the store would then consider it unused, and reinitialize the shared memory that this
    process is using.
    """
    path = tmp_path / "group-1.sqlite"
    store = Store.open(FileFactory(path), OWNER)
    store.write(delta(1, row(b"a")))
    lock = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 128)"
    taken = subprocess.run([sys.executable, "-c", lock, f"{path}-shm"], capture_output=True, text=True)
    assert "BlockingIOError" in taken.stderr
    store.close()


@pytest.mark.parametrize(
    "key_filter", [KeyFilter(b"/c", 0, b""), KeyFilter(b"\xff", 2, b"5"), KeyFilter(b"\0", 9, b"0")]
)
def test_a_scan_selects_the_same_keys_as_its_filter(store: Store, key_filter: KeyFilter) -> None:
    stored = sorted(
        [b"\0", b"c", b"/c", b"a/c", b"a/c/", b"a/4", b"a/5", b"a/50", b"a/\xff", b"a/\0\xff", b"long/key/9"]
    )
    store.write(delta(1, *map(row, stored)))
    with store.scan(b"", None, values=False, key_filter=key_filter) as rows:
        assert [each.key for each in chain(*rows)] == key_filter.select(stored)


def test_the_node_recognizes_a_full_disk_in_the_error_of_a_store(tmp_path: Path) -> None:
    store = Store.open(FileFactory(tmp_path / "s.sqlite"), OWNER)
    store._writer.pragma("max_page_count", 1)
    with pytest.raises(StoreError) as caught:
        store.write(delta(1, Row(b"a", bytes(100_000), 1, 1, 1)))
    assert is_disk_full(caught.value)
    store.close()
