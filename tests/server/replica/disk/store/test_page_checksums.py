"""From their feature level on, copies of a store have page checksums, and no flipped bit in a page goes unnoticed.

These tests use real files, because SQLite's extension for the checksums never sees a database in memory.
"""

import json
import shutil
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from ostraka_server.base.levels import Level
from ostraka_server.base.values import Delta, MachineState, Row
from ostraka_server.replica.disk.directory.storage import FileStorage
from ostraka_server.replica.disk.store import (
    ChildCopy,
    DamagedStore,
    FileFactory,
    Owner,
    Store,
    complete,
    copy_for_child,
    take,
    verify_snapshot,
)
from ostraka_server.replica.disk.store.database import connect, connect_in_memory, uri_of
from ostraka_server.replica.disk.store.export import records
from ostraka_server.replica.disk.store.factory import PAGE_BYTES
from ostraka_server.replica.disk.store.verification import verify
from tests.server.replica.disk.store.closing import closed_stores  # noqa: F401  # It is an autouse fixture.
from tests.server.replica.disk.store.snapshot_transfers import transfer
from tests.tiers import scaled

OWNER = Owner("c", "n1", 1)
RECEIVER = Owner("c", "n2", 1)
CHILD = Owner("c", "n1", 2)

KEYS = [b"orders/%0100d" % number for number in range(200)]
"""They are long, so that the index has an interior page."""

# The layout of SQLite's files.
HEADER_BYTES = 100
RESERVED_BYTES_AT = 20
FIRST_FREE_PAGE = slice(32, 36)
POINTER_MAP_PAGE = 2


def write(store: Store, values: dict[bytes, bytes | None], level: int = Level.PAGE_CHECKSUMS) -> None:
    state = store.state()
    slot = 1 if state is None else state.applied_slot + 1
    rows = {key: None if value is None else Row(key, value, slot + 1, slot + 1, 1) for key, value in values.items()}
    store.write(Delta(rows, (), {b"record": b"%d" % slot}, MachineState(slot, slot + 1, bytes(16), level)))


def unconverted(path: Path, *, level: int = Level.PAGE_CHECKSUMS, value_bytes: int = 100) -> tuple[FileFactory, Store]:
    factory = FileFactory(path)
    store = Store.open(factory, OWNER)
    random = Random(1)
    write(store, {key: random.randbytes(value_bytes) for key in KEYS}, level)
    return factory, store


def convert(factory: FileFactory, store: Store) -> Store:
    copy = ChildCopy(factory, OWNER, b"")
    copy.create()
    image = copy.finish(OWNER, store.state(), is_unconfirmed=False)
    assert image is not None, copy.why_abandoned
    store.close()
    factory.replace(image)
    return Store.open(factory, OWNER)


def pages_without_checksum(path: Path) -> list[int]:
    data = path.read_bytes()
    with closing(connect_in_memory()) as connection:
        return [
            start // PAGE_BYTES + 1
            for start in range(0, len(data), PAGE_BYTES)
            if not connection.execute("SELECT verify_checksum(?)", (data[start : start + PAGE_BYTES],)).get
        ]


def flip(path: Path, bit: int) -> None:
    with path.open("r+b") as file:
        file.seek(bit // 8)
        (byte,) = file.read(1)
        file.seek(bit // 8)
        file.write(bytes([byte ^ 1 << bit % 8]))


# Copies


def snapshot(factory: FileFactory, store: Store, target: FileFactory) -> Owner:
    assert transfer(factory, target, RECEIVER)
    return RECEIVER


def frozen_child(factory: FileFactory, store: Store, target: FileFactory) -> Owner:
    image = target.begin()
    copy_for_child(factory, OWNER.group, image, CHILD, KEYS[1])
    target.replace(image)
    return CHILD


def prepared_child(factory: FileFactory, store: Store, target: FileFactory) -> Owner:
    copy = ChildCopy(factory, OWNER, KEYS[1])
    store.on_written = copy.record
    copy.create()
    write(store, {b"z": b"later"}, store.level)
    target.replace(copy.finish(CHILD, store.state(), is_unconfirmed=False))
    return CHILD


COPIES = pytest.mark.parametrize("make_copy", [snapshot, frozen_child, prepared_child])


@pytest.mark.deep
@COPIES
@pytest.mark.parametrize("is_converted", [False, True])
def test_each_page_of_a_copy_that_exceeds_the_cache_has_its_checksum(tmp_path, make_copy, is_converted):
    factory, store = unconverted(tmp_path / "source.db", value_bytes=13_000)
    assert store.used_bytes > -1024 * store._writer.pragma("cache_size")
    if is_converted:
        store = convert(factory, store)
        assert pages_without_checksum(tmp_path / "source.db") == []

    target = FileFactory(tmp_path / "target.db")
    owner = make_copy(factory, store, target)

    assert pages_without_checksum(tmp_path / "target.db") == []
    copy = Store.open(target, owner)
    assert copy.has_page_checksums and copy.get(KEYS[-1]) == store.get(KEYS[-1])


@COPIES
def test_below_the_level_no_copy_reserves_space_for_checksums(tmp_path, make_copy):
    """Release 0.11 would leave them stale after a rollback."""
    factory, store = unconverted(tmp_path / "source.db", level=Level.RELEASE_0_11)
    target = FileFactory(tmp_path / "target.db")
    owner = make_copy(factory, store, target)

    assert not Store.open(target, owner).has_page_checksums
    assert [path.read_bytes()[RESERVED_BYTES_AT] for path in tmp_path.glob("*.db")] == [0, 0]


def identity_format(directory: Path) -> int:
    return json.loads((directory / "identity.json").read_text())["format"]


@COPIES
@pytest.mark.parametrize(("level", "expected"), [(Level.RELEASE_0_11, 1), (Level.PAGE_CHECKSUMS, 2)])
def test_only_a_store_with_checksums_keeps_release_0_11_out_of_its_directory(tmp_path, make_copy, level, expected):
    """That release would copy the WAL of a killed node into the store, and leave the checksums stale."""
    storage = FileStorage(tmp_path)
    with closing(storage.record("c", "n1", (1,), Random(1))) as record:
        factory, store = unconverted(tmp_path / "source.db", level=level)
        make_copy(factory, store, storage.store(1))
        assert identity_format(storage.path) == expected

        record.record(record.announcement)
        assert identity_format(storage.path) == expected

    with closing(storage.record("c", "n1", (1,), Random(2))) as reopened:
        assert reopened.announcement == record.announcement
        reopened.record(reopened.announcement)
        assert identity_format(storage.path) == expected


def test_an_earlier_copy_of_the_identity_gets_its_format_when_a_store_with_checksums_is_opened(tmp_path):
    storage = FileStorage(tmp_path)
    with closing(storage.record("c", "n1", (1,), Random(1))):
        convert(*unconverted(tmp_path / "group-1.db")).close()
        assert identity_format(tmp_path) == 1

        Store.open(storage.store(1), OWNER).close()
        assert identity_format(tmp_path) == 2


@pytest.mark.deep
def test_a_pinned_file_arrives_with_all_its_checksums(tmp_path):
    factory, store = unconverted(tmp_path / "source.db")
    store = convert(factory, store)
    write(store, {b"z": b"later"})
    pinned = take(factory, store.pin())
    verify_snapshot(factory, pinned)

    target = FileFactory(tmp_path / "target.db")
    received = target.receive()
    received.write(0, pinned.image.read(0, pinned.image.size))
    pinned.image.remove()
    assert complete(received, pinned.digest, RECEIVER)
    assert sorted(path.name for path in tmp_path.glob("target*")) == ["target.db.received"]
    target.replace(received)

    assert pages_without_checksum(tmp_path / "target.db") == []
    assert Store.open(target, RECEIVER).get(b"z").value == b"later"


def test_a_conversion_does_not_look_like_a_snapshot(tmp_path):
    """A start would truncate the log through the slot of a snapshot."""
    store = convert(*unconverted(tmp_path / "store.db"))
    assert (store.has_page_checksums, store.installed_slot(), store.is_unconfirmed) == (True, 0, False)


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM settled WHERE id = 7",
        "UPDATE version SET value = x'00' WHERE id = 7",
        "UPDATE meta SET value = '1' WHERE name = 'installed'",
    ],
)
def test_a_conversion_gives_no_checksums_to_earlier_damage(tmp_path, damage):
    factory, store = unconverted(tmp_path / "store.db")
    store._writer.execute(damage)
    copy = ChildCopy(factory, OWNER, b"")
    copy.create()
    assert copy.has_found_damage and copy.finish(OWNER, store.state(), is_unconfirmed=False) is None
    copy.remove()


@pytest.mark.deep
@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_conversion_of_a_large_store_is_verified_in_a_subprocess(tmp_path, is_damaged):
    factory, store = unconverted(tmp_path / "store.db")
    factory.thresholds = factory.thresholds._replace(verified_bytes=0)
    if is_damaged:
        store._writer.execute("DELETE FROM settled WHERE id = 7")
    copy = ChildCopy(factory, OWNER, b"")
    copy.create()
    assert copy.is_verifying
    while copy.is_verifying:
        copy.verify()
    assert copy.has_found_damage == bool(copy.why_abandoned) == is_damaged
    copy.remove()


# Flipped bits


def filled(path: Path, *, has_checksums: bool) -> Path:
    """Create a closed store that has every kind of page."""
    factory, store = unconverted(path)
    if has_checksums:
        store = convert(factory, store)
    write(store, {b"large": Random(2).randbytes(30_000)})
    store._writer.execute("CREATE TABLE scratch AS SELECT zeroblob(30000); DROP TABLE scratch")
    store.close()
    return path


def pages_by_kind(path: Path) -> dict[str, list[int]]:
    pages = defaultdict(list)
    query = "SELECT name, pagetype, pageno FROM dbstat WHERE name IN ('settled', 'version', 'record', 'sqlite_schema')"
    with closing(connect(uri_of(path, immutable=True))) as connection:
        for table, kind, number in connection.execute(query):
            pages[f"{table} {kind}"].append(number)
    pages["pointer map"] = [POINTER_MAP_PAGE]
    pages["free list"] = [int.from_bytes(path.read_bytes()[FIRST_FREE_PAGE])]
    return pages


def running(original: Path, path: Path) -> Store:
    for part in ("-wal", "-shm"):
        Path(f"{path}{part}").unlink(missing_ok=True)
    shutil.copy(original, path)
    return Store.open(FileFactory(path), OWNER, verified=True)


def results_of(store: Store) -> list[object]:
    """Read all rows without a cache, and write. Return the results, which end early if the store reports damage."""
    for connection in (store._reader, store._writer):
        connection.release_memory()
    results: list[object] = []
    with suppress(DamagedStore):
        results += [store.count(b"", None), store.records()]
        for key in (*KEYS, b"large"):
            results.append(store.get(key))  # The results before an error count too.
        write(store, {b"new": bytes(50_000)})
        results.append(store.get(b"new"))
    return results


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return filled(tmp_path_factory.mktemp("checksums") / "store.db", has_checksums=True)


KINDS = [
    "sqlite_schema leaf",
    "settled internal",
    "settled leaf",
    "version internal",
    "version leaf",
    "version overflow",
    "record leaf",
    "pointer map",
    "free list",
]


def flipped_results(original: Path, path: Path, bit: int) -> list[object]:
    with closing(running(original, path)) as store:
        flip(path, bit)
        return results_of(store)


def intact_results(original: Path, path: Path) -> list[object]:
    with closing(running(original, path)) as store:
        results = results_of(store)
    assert results[-1].key == b"new"
    return results


@pytest.mark.scaled
def test_a_running_store_reports_a_flipped_bit_in_any_kind_of_page_before_any_wrong_result(original, tmp_path):
    path = tmp_path / "store.db"
    expected = intact_results(original, path)
    pages = pages_by_kind(original)
    assert sorted(pages) == sorted(KINDS)

    random = Random(1)
    for kind in KINDS * scaled(16):
        bit = 8 * PAGE_BYTES * (random.choice(pages[kind]) - 1) + random.randrange(8 * PAGE_BYTES)
        results = flipped_results(original, path, bit)
        assert len(results) < len(expected) and results == expected[: len(results)], (kind, bit)


@pytest.mark.parametrize("has_checksums", [False, True])
def test_only_page_checksums_notice_a_bit_that_hides_a_key(tmp_path, has_checksums):
    original = filled(tmp_path / "original.db", has_checksums=has_checksums)
    leaf_at = PAGE_BYTES * (pages_by_kind(original)["settled leaf"][0] - 1)
    key_at = original.read_bytes().index(KEYS[0], leaf_at)

    results = flipped_results(original, tmp_path / "store.db", 8 * key_at)
    assert (None in results) == (not has_checksums)


def test_the_export_reads_past_a_damaged_page(original, tmp_path):
    path = Path(shutil.copy(original, tmp_path / "store.db.kept"))
    last_bit = 8 * PAGE_BYTES * pages_by_kind(original)["settled leaf"][0] - 1
    flip(path, last_bit)
    assert list(records(path)) == list(records(original))


@pytest.mark.scaled
def test_a_flipped_bit_in_the_header_is_reported_while_running_and_at_a_start(original, tmp_path):
    path = tmp_path / "store.db"
    disabling_bits = range(8 * RESERVED_BYTES_AT, 8 * RESERVED_BYTES_AT + 8)
    for bit in (*disabling_bits, *Random(1).sample(range(8 * HEADER_BYTES), scaled(100))):
        with closing(running(original, path)) as store:
            flip(path, bit)
            store._reader.release_memory()
            for read in (lambda: store.get(b"absent"), lambda: store.find([b"absent"], {})):
                with pytest.raises(DamagedStore):
                    read()
        with pytest.raises(DamagedStore):
            Store.open(FileFactory(path), OWNER, verified=True)


def test_a_start_and_a_scrub_notice_a_disabling_header_although_the_wal_has_an_intact_one(original, tmp_path):
    path = tmp_path / "store.db"
    store = running(original, path)
    write(store, {b"new": bytes(50_000)})
    flip(path, 8 * RESERVED_BYTES_AT + 3)

    with closing(connect(uri_of(path, read_only=True))) as reader, pytest.raises(DamagedStore, match="disabled"):
        verify(reader, "store")
    with pytest.raises(DamagedStore, match="disabled"):
        Store.open(FileFactory(path), OWNER, verified=True)


@pytest.mark.scaled
def test_a_flipped_bit_in_the_wal_changes_no_row_and_the_next_verification_finds_a_hidden_key(original, tmp_path):
    """The page checksums do not cover the WAL. This is the guarantee that remains for it."""
    path = tmp_path / "store.db"
    wal = tmp_path / "store.db-wal"
    random = Random(1)
    outcomes = set()
    for attempt in range(scaled(40) + 1):
        with closing(running(original, path)) as store:
            write(store, {key + b"!": b"in the WAL" for key in KEYS})
            keys = [key + suffix for key in KEYS for suffix in (b"", b"!")]
            expected = {key: store.get(key) for key in keys}

            # Few random bits hide a key, so the first attempt aims at a key in the index.
            aimed_bit = 8 * wal.read_bytes().index(KEYS[0] + b"!")
            flip(wal, random.randrange(8 * wal.stat().st_size) if attempt else aimed_bit)
            store._reader.release_memory()
            try:
                found = {key: store.get(key) for key in keys}
            except DamagedStore:
                outcomes.add("reported")
                continue

            assert all(row in (None, expected[key]) for key, row in found.items())
            if found != expected:
                outcomes.add("hidden")
                with pytest.raises(DamagedStore):
                    verify(store._reader, "store")
    assert outcomes, "no flipped bit has had an effect"
