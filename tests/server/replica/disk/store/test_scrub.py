"""A scrub finds every kind of damage to the indexed layout, while the store is being written."""

import subprocess
import sys
from contextlib import closing
from functools import partial
from random import Random

import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Delta, MachineState, Row
from ostraka_server.replica.disk.store import (
    DamagedStore,
    FileFactory,
    MemoryFactory,
    Store,
    VerificationInterrupted,
    reader_limit,
)
from ostraka_server.replica.disk.store.database import connect, connect_in_memory, uri_of
from ostraka_server.replica.disk.store.layout import Thresholds
from ostraka_server.replica.disk.store.verification import Checks, verify, verify_in_steps
from tests.server.replica.disk.store.filled_stores import OWNER, filled
from tests.server.replica.disk.store.histories import mixed_history, use_small_pages


def flush(store, delta):
    store.write(delta._replace(state=delta.state._replace(level=HIGHEST)))


def scrubbing(factory=None):
    history = mixed_history(Random(1), keys=60)
    store = Store.open(factory or MemoryFactory(), OWNER)
    for _ in range(3):
        flush(store, history.delta(40))
    store.begin_scrub(even_if_small=True, for_check=True)
    return store, history


def finish(store):
    while store.scrub.step():
        pass


@pytest.mark.parametrize("change", ["settled SET id = id + 1", "recent SET id = 0", "tail SET value = x'00'"])
def test_a_key_that_leads_to_a_wrong_value_is_found(change):
    store, _ = scrubbing()
    store._writer.execute(f"UPDATE {change}")
    with pytest.raises(DamagedStore):
        finish(store)


def test_it_takes_over_the_work_of_an_unfinished_scrub():
    store, _ = scrubbing()
    store._writer.execute("UPDATE settled SET version = version + 1")
    store.begin_scrub(even_if_small=True)
    store.begin_scrub(even_if_small=True, for_check=True)
    with pytest.raises(DamagedStore):
        finish(store)


def test_a_value_that_only_a_lookup_misses_is_found():
    factory = MemoryFactory()
    factory.thresholds = Thresholds()
    (root,) = filled(factory)._writer.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'version'").fetchone()

    # The first cell of an interior page has a page number of 4 bytes, and then the highest id in that page.
    image = bytearray(factory.serialize())
    page = (root - 1) * factory.page_bytes
    image[page + int.from_bytes(image[page + 12 : page + 14]) + 4] -= 5
    store = Store.open(MemoryFactory(bytes(image)), OWNER, verified=True)

    store.begin_scrub(even_if_small=True)
    with pytest.raises(DamagedStore, match="lookup"):
        finish(store)


@pytest.fixture(scope="module")
def image():
    """Return a store of 9 rows, whose tables each have one page and no column types. Some rows have a lease."""
    factory = MemoryFactory()
    factory.thresholds = Thresholds()
    rows = [Row(b"key %d" % number, b"v" * number, 2, (1 << 40) + number, 3) for number in range(9)]
    rows = [row._replace(lease=7) if number in (0, 3, 4, 8) else row for number, row in enumerate(rows)]
    with closing(Store.open(factory, OWNER)) as store:
        flush(store, Delta({row.key: row for row in rows}, (), {}, MachineState(1, 1 << 41, b"", HIGHEST)))
        store._writer.execute(
            """PRAGMA writable_schema = ON;
            UPDATE sqlite_schema SET sql = replace(replace(replace(sql, 'STRICT,', ''), 'STRICT', ''), 'NOT NULL', '')
            """
        )
        return factory.serialize()


@pytest.fixture
def database(image):
    with closing(connect_in_memory(image)) as connection:
        verify(connection, "store")
        yield connection


CHECKS = {"settled": Checks.INDEX_ROWS, "version": Checks.VALUES}
NUMBERS = "mod_revision", "age", "version", "value_crc", "crc"
ROW_CHANGES = [
    "key = CAST(key || '!' AS BLOB)",
    *(f"{each} = {wrong}" for each in NUMBERS for wrong in (f"{each} + 1", f"{each} + (1 << 32)", "NULL", "x''")),
]
VERSION_CHANGES = [
    "value = x'00'",
    "value = NULL",
    "lease = x''",
    "lease = zeroblob(12)",
    "lease = NULL",
    "id = id + 20",
]


@pytest.mark.deep
@pytest.mark.parametrize("in_sql", [False, True])
@pytest.mark.parametrize("table", CHECKS)
@pytest.mark.parametrize("rows", ["id = 1", "id = 4", "id = 9", "id IN (5, 6)"])
def test_a_change_to_any_column_is_found(database, image, in_sql, table, rows):
    for change in ROW_CHANGES + VERSION_CHANGES * (table == "version"):
        database.deserialize("main", image)
        database.execute(f"UPDATE {table} SET {change} WHERE {rows}")
        with pytest.raises(DamagedStore):
            list(verify_in_steps(database, "store", CHECKS[table], in_sql=in_sql, step_rows=4))


@pytest.fixture(scope="module")
def mixed_image():
    """Return a store that has rows in every table of the indexed layout, and every kind of version."""
    factory = MemoryFactory()
    history = mixed_history(Random(1), keys=12)
    with pytest.MonkeyPatch.context() as monkeypatch, closing(Store.open(factory, OWNER)) as store:
        use_small_pages(monkeypatch)
        for number, changes in enumerate((20, 20, 0, 1, 2)):
            flush(store, history.delta(changes)._replace(records={b"record %d" % number: bytes(number)}))
        return factory.serialize()


def damages(database, table):
    """Yield statements with their parameters, each of which deletes one row or changes one of its cells."""
    columns = database.execute("SELECT name, type, pk FROM pragma_table_info(?)", (table,)).fetchall()
    primary_key = [name for name, _, place in columns if place]
    is_row = " AND ".join(f"{name} = ?" for name in primary_key)

    # A hidden row of the index is never read, so it does not matter if it is lost.
    is_visible = "key NOT IN (SELECT key FROM recent)" if table == "settled" else "TRUE"

    for row in database.execute(f"SELECT {', '.join(primary_key)} FROM {table} WHERE {is_visible}").fetchall():
        yield f"DELETE FROM {table} WHERE {is_row}", row
        for name, kind, _ in columns:
            wrong = f"{name} + (1 << 20)" if kind == "INTEGER" else f"CAST({name} || '!' AS BLOB)"
            if name != "size":  # No checksum covers the sizes.
                yield f"UPDATE {table} SET {name} = {wrong} WHERE {is_row}", row


@pytest.mark.deep
@pytest.mark.parametrize("in_sql", [False, True])
@pytest.mark.parametrize("table", ["recent", "settled", "version", "tail", "held", "past", "record"])
def test_damage_to_any_kind_of_row_is_found(mixed_image, monkeypatch, in_sql, table):
    factory = MemoryFactory(mixed_image)

    def is_accepted(*damage):
        with closing(factory.connect().writer) as database:
            database.execute(*damage)
            try:
                list(verify_in_steps(database, "store", Checks.ALL, in_sql=in_sql, step_rows=4))
            except DamagedStore:
                return False
        return True

    use_small_pages(monkeypatch)
    assert is_accepted("SELECT 'no damage'")
    with closing(factory.connect().writer) as database:
        statements = list(damages(database, table))
    assert statements, "the table must have rows"
    assert [each for each in statements if is_accepted(*each)] == []


@pytest.mark.deep
@pytest.mark.parametrize("in_sql", [False, True])
@pytest.mark.parametrize("table", CHECKS)
@pytest.mark.parametrize("order", [(1, 0), (0, 0), (1, 1)], ids=["swapped", "first repeated", "second repeated"])
def test_rows_that_are_out_of_order_are_found(database, image, in_sql, table, order):
    (root,) = database.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (table,)).fetchone()
    for row in range(8):
        # A leaf has a header of 8 bytes, and then a pointer of 2 bytes for each row.
        at = (root - 1) * MemoryFactory.page_bytes + 8 + 2 * row
        pointers = image[at : at + 2], image[at + 2 : at + 4]
        database.deserialize("main", image[:at] + pointers[order[0]] + pointers[order[1]] + image[at + 4 :])
        with pytest.raises(DamagedStore):
            list(verify_in_steps(database, "store", Checks.ALL, in_sql=in_sql, step_rows=4))


def test_flushes_splits_and_sweeps_do_not_look_like_damage(tmp_path):
    store, history = scrubbing(FileFactory(tmp_path / "store"))
    with closing(store), closing(connect(uri_of(tmp_path / "store"))) as reader:
        steps = verify_in_steps(reader, "store", Checks.ALL, step_rows=4)
        assert next(steps) <= next(steps) < 1

        flush(store, history.delta(40))
        while store.garbage.delete_outside(b"key 030", b"", 100) or store.garbage.sweep(
            history.revision, b"key 030", b"", 100
        ):
            pass
        assert list(steps)[-1] == 1


@pytest.mark.deep
def test_a_subprocess_finds_damage_in_the_wal_of_an_open_store(tmp_path):
    store, _ = scrubbing(FileFactory(tmp_path / "store"))
    with closing(store):
        finish(store)
        store._writer.execute("UPDATE version SET value = x'00' WHERE id = 9")
        store.begin_scrub(even_if_small=True)
        for _ in range(2):
            with pytest.raises(DamagedStore, match="checksum mismatch"):
                finish(store)


ENDLESS_READER = """
import signal, sqlite3, sys
reader = sqlite3.connect(sys.argv[1])
reader.executescript("BEGIN; SELECT * FROM state")
sys.stdout.write("progress 0.5\\n")
sys.stdout.flush()
signal.pause()
"""


def replace_program(monkeypatch, program):
    start = subprocess.Popen
    monkeypatch.setattr(
        subprocess, "Popen", lambda command, **options: start([sys.executable, "-Sc", program, command[-1]], **options)
    )


@pytest.mark.deep
@pytest.mark.parametrize("cause", ["flush on a low disk", "long WAL", "trim", "pin"])
def test_a_scrub_releases_the_wal_when_that_is_needed_and_starts_again(tmp_path, monkeypatch, cause):
    factory = FileFactory(tmp_path / "store")
    store, history = scrubbing(factory)
    with closing(store):
        replace_program(monkeypatch, ENDLESS_READER)
        while not store.scrub.progress:
            store.scrub.step()
        flush(store, history.delta())
        assert not factory.save(store._writer)

        factory.is_short_of_space = "low disk" in cause
        factory.slack_allowed = 0
        if cause == "trim":
            store.trimmer.trim(1)
        elif cause == "pin":
            store.pin().remove()
        elif cause == "long WAL":
            monkeypatch.setattr(reader_limit, "BYTES_MIN", 1)
            monkeypatch.setattr(reader_limit, "STORE_FACTOR", 0)
            flush(store, history.delta())
        else:
            flush(store, history.delta())
        assert factory.shrink(store._writer)

        with pytest.raises(VerificationInterrupted):
            store.scrub.step()
        assert store.is_scrubbing
        monkeypatch.setattr(factory, "verify", partial(verify_in_steps, store._writer, "store"))
        finish(store)


class LongWalFactory(MemoryFactory):
    """A store of 100 MiB, whose WAL has the size that a test gives it."""

    @property
    def size(self):
        return (100 << 20) + self.wal_size


def test_each_interrupted_scrub_doubles_the_limit_until_one_finishes():
    factory = LongWalFactory()
    store, history = scrubbing(factory)

    def is_interrupted_by(wal_mib):
        assert store.scrub.step()
        factory.wal_size = wal_mib << 20
        for _ in range(2):  # Only the first flush ends the attempt.
            flush(store, history.delta())
        try:
            finish(store)
        except VerificationInterrupted:
            return True
        return False

    assert [is_interrupted_by(3200) for _ in range(4)] == [True, True, True, False]

    store.begin_scrub(even_if_small=True)
    assert not is_interrupted_by(400)
    store.begin_scrub(even_if_small=True)
    assert is_interrupted_by(401)


def test_closing_a_store_ends_its_scrub(tmp_path, monkeypatch):
    factory = FileFactory(tmp_path / "store")
    store, _ = scrubbing(factory)
    replace_program(monkeypatch, ENDLESS_READER)
    with closing(store):
        while not store.scrub.progress:
            store.scrub.step()
    assert factory.wal_size == 0


@pytest.mark.deep
@pytest.mark.parametrize(
    "program",
    [
        "",
        "raise SystemExit(2)",
        ENDLESS_READER.replace("pause()", "raise_signal(9)"),
        ENDLESS_READER.replace("signal.pause()", "raise MemoryError"),
    ],
    ids=["no report", "usage error", "killed", "exception"],
)
def test_a_process_that_fails_by_itself_says_nothing_about_the_store(tmp_path, monkeypatch, program):
    store, _ = scrubbing(FileFactory(tmp_path / "store"))
    replace_program(monkeypatch, program)
    with closing(store), pytest.raises(VerificationInterrupted):
        finish(store)
    assert store.is_scrubbing


def test_the_error_of_a_failed_process_separates_its_lines(tmp_path, monkeypatch):
    store, _ = scrubbing(FileFactory(tmp_path / "store"))
    replace_program(monkeypatch, "raise SystemExit('first line\\nsecond line')")
    with closing(store), pytest.raises(VerificationInterrupted, match=r"status 1 first line second line$"):
        finish(store)
