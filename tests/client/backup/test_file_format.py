"""Every cut of a backup file reads back as it was written, and any change to the file is detected."""

import shutil
from contextlib import contextmanager
from random import Random

import pytest

from ostraka._protocol import row_hash
from ostraka.backup import _writer as writer
from ostraka.backup import reader
from ostraka.backup._database import connect
from ostraka.backup.errors import BackupDamaged, NoSuchCut
from ostraka.backup.model import Lease
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import verify
from tests.client.backup.files import (
    FIRST_MS,
    HIGHEST_ID,
    META,
    MINUTE_MS,
    SHARDS,
    append,
    create,
    delete,
    put,
    row,
    shop,
    sql,
    verified_cuts,
)

KEYS = [b"\0", b"\0\0", b"a", b"a\0", b"a\0b", b"1", b"01", "é".encode(), b"\xed\xa0\x80", b"\xff", b"\xff\xff"]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return shop(tmp_path_factory.mktemp("original") / "shop.db")


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(3))
def test_every_cut_of_a_random_history_reads_back(path, monkeypatch, seed):
    monkeypatch.setattr(reader, "PAGE_ROWS", 2)
    random = Random(seed)
    state = {key: row(key, key) for key in KEYS[::2]}
    create(path, state.values())
    expected = [sorted(state.values())]
    for _ in range(8):
        events = []
        for key in random.choices(KEYS, k=random.randrange(12)):
            if random.random() < 0.4:
                events.append(delete(key))
                state.pop(key, None)
            else:
                fields = key, random.choice([b"", *KEYS]), random.choice([0, 1, 2**63, HIGHEST_ID])
                events.append(put(*fields))
                state[key] = row(*fields)
        append(path, events)
        expected.append(sorted(state.values()))

    assert verified_cuts(path) == expected
    assert sql(path, "select key, value from kv order by key") == [each[:2] for each in expected[-1]]
    with BackupReader(path) as backup:
        for cut, rows in zip(backup.cuts(), expected, strict=True):
            assert (cut.keys, cut.row_hash) == (len(rows), row_hash.hash_rows(rows))
            assert list(backup.rows(cut, b"a", b"\xff")) == [each for each in rows if b"a" <= each[0] < b"\xff"]
            assert {lease.id for lease in backup.leases(cut)} == {each[5] for each in rows} - {0}


def test_the_description_of_a_cut_reads_back(path):
    cut = create(path, consistent=False, missing=[(b"m", b"")], settings={b"settings/\xff": b""})
    with BackupReader(path) as backup:
        assert (backup.latest, backup.meta, backup.settings(cut)) == (cut, META, {b"settings/\xff": b""})
    assert (cut.shards, cut.consistent, cut.missing) == (SHARDS, False, ((b"m", b""),))
    assert cut.position.revision_of(b"x") == 4


def test_each_cut_has_its_own_settings(path):
    history = [{b"a": b"1", b"b": b"1"}, {b"a": b"2", b"b": b"1"}, {}, {b"a": b"1"}]
    create(path, settings=history[0])
    for settings in history[1:]:
        append(path, settings=settings)
    with BackupReader(path) as backup:
        verify(backup)
        assert [backup.settings(cut) for cut in backup.cuts()] == history


def test_a_lease_keeps_its_owner_and_gets_a_new_row_when_it_is_adopted(tmp_path):
    path = tmp_path / "backup.db"
    create(path, leases=[Lease(1, 900_000, 300_000), Lease(2, 900_000, 300_000, owner="Zo\u00eb\0")])
    append(path, leases=[Lease(1, 900_000, 240_000, owner="ann"), Lease(2, 900_000, 240_000, owner="Zo\u00eb\0")])
    with BackupReader(path) as backup:
        owners = [{lease.id: lease.owner for lease in backup.leases(cut)} for cut in backup.cuts()]
    assert owners == [{1: "", 2: "Zo\u00eb\0"}, {1: "ann", 2: "Zo\u00eb\0"}]
    assert sql(path, "select count(*) from lease_versions") == [(3,)]
    sql(path, "update lease_versions set owner = 'bob' where owner = 'ann'")
    with pytest.raises(BackupDamaged):
        verified_cuts(path)


@pytest.mark.parametrize(
    ("owners", "expected"),
    [(["", "ann", ""], "ann"), (["ann", "ann"], "ann"), (["ann", "bob", "ann", ""], "(several users)")],
)
def test_copies_with_different_owners_go_to_none_of_them(tmp_path, owners, expected):
    create(path := tmp_path / "backup.db", leases=[Lease(1, 900, 500, owner=owner) for owner in owners])
    assert sql(path, "select owner from leases") == [(expected,)]


def test_the_views_show_the_latest_cut_and_the_changes(original):
    assert sql(original, "select key, value, lease from kv_text order by key") == [
        ("orders/1", "paid", None),
        ("owner", "v", str(HIGHEST_ID)),
        (b"\xff", b"\0", None),
    ]
    assert sql(original, "select * from changes order by cut") == [
        (2, "put", "orders/1", "paid"),
        (3, "delete", "orders/2", None),
    ]
    assert sql(original, "select * from leases") == [(str(HIGHEST_ID), 3_600_000, 900_000, 0, "")]
    assert sql(original, "select * from settings") == [("settings/a", b"2")]


def test_a_time_selects_the_last_cut_that_is_not_later(original):
    with BackupReader(original) as backup:
        times = [FIRST_MS, FIRST_MS + MINUTE_MS - 1, FIRST_MS + MINUTE_MS, FIRST_MS + 99 * MINUTE_MS]
        assert [backup.cut(at_ms=time).number for time in times] == [1, 1, 2, 3]
        with pytest.raises(NoSuchCut, match=r"its first cut was taken at 2026-03-01T12:30:00\.250Z"):
            backup.cut(at_ms=FIRST_MS - 1)
        with pytest.raises(NoSuchCut, match="its latest is 3"):
            backup.cut(2**70)


def test_a_lease_that_was_not_listed_expires_soon_and_ends_with_its_keys(path):
    create(path, [row(b"a", lease=1), row(b"b", lease=2)], [Lease(2, 90_000, 70_000)])
    append(path, [delete(b"a")])
    with BackupReader(path) as backup:
        assert sorted(backup.leases(backup.cut(1))) == [Lease(1, 10_000, 10_000), Lease(2, 90_000, 70_000)]
        assert list(backup.leases(backup.cut(2))) == [Lease(2, 90_000, 10_000)]
        assert backup.find_leases(backup.cut(1), [0, 2]) == {2: Lease(2, 90_000, 70_000)}


def test_the_subleases_of_a_lease_are_merged(path):
    cut = create(path, leases=[Lease(1, 900, 500, True), Lease(1, 800, 700, False), Lease(1, 900, 600, True)])
    with BackupReader(path) as backup:
        assert list(backup.leases(cut)) == [Lease(1, 800, 700, False)]


def test_leases_that_count_down_or_are_kept_alive_need_no_rows_in_later_cuts(path):
    random, day_ms = Random(1), 86_400_000

    def listed(minute):
        counting_down = Lease(1, day_ms, day_ms - minute * MINUTE_MS - random.randrange(1000), True)
        return [counting_down, Lease(2, 10_000, 10_000 - random.randrange(3400))]

    history = [listed(minute) for minute in range(20)]
    create(path, leases=history[0])
    for leases in history[1:]:
        append(path, leases=leases)

    assert sql(path, "select count(*) from lease_versions") == [(3,)]
    with BackupReader(path) as backup:
        for cut, (counting_down, kept_alive) in zip(backup.cuts(), history, strict=True):
            first, second = sorted(backup.leases(cut))
            assert first.of_key
            assert abs(first.remaining_ms - counting_down.remaining_ms) <= 2000
            assert kept_alive.remaining_ms <= second.remaining_ms <= 10_000


def test_a_lease_that_is_no_longer_renewed_counts_down_again(path):
    create(path, leases=[Lease(1, 300_000, 290_000)])
    for remaining_ms in (295_000, 235_000, 175_000):
        append(path, leases=[Lease(1, 300_000, remaining_ms)])
    with BackupReader(path) as backup:
        remaining = [lease.remaining_ms for cut in backup.cuts() for lease in backup.leases(cut)]
    assert remaining == [290_000, 300_000, 235_000, 175_000]


@contextmanager
def counted_steps(monkeypatch):
    """Count the instructions that SQLite executes, in hundreds."""
    steps = []

    def counting(uri):
        connection = connect(uri)
        connection.set_progress_handler(lambda: steps.append(1), 100)
        return connection

    with monkeypatch.context() as patch:
        patch.setattr(writer, "connect", counting)
        yield steps


@pytest.mark.deep
def test_the_cost_of_a_cut_depends_neither_on_the_keys_nor_on_the_history(tmp_path, monkeypatch):
    costs = []
    for keys, cuts in ((50, 1), (3000, 10)):
        path = tmp_path / f"{keys}.db"
        create(path, [row(b"%d" % number, lease=1) for number in range(keys)])
        for cut in range(cuts):
            leases = [Lease(100 * cut + number + 2, 9000, 100) for number in range(50)]
            append(path, [put(b"%d" % number, lease=1) for number in range(50)], leases)
        with counted_steps(monkeypatch) as steps:
            # The lease is listed, because the expiry of each of its keys would otherwise have to be looked up.
            append(path, [put(b"%d" % number, lease=1) for number in range(50)], [Lease(1, 9000, 100)])
        costs.append(len(steps))
    assert 0 < costs[1] <= 1.1 * costs[0]


def test_verification_reads_each_row_once(path):
    create(path, [row(b"%d" % number) for number in range(100)])
    for _ in range(5):
        append(path, [put(b"1")])
    pages = []
    with BackupReader(path) as backup:
        verify(backup, pages.append)
    assert sum(pages) == 105


@pytest.mark.deep
def test_a_change_to_any_column_of_any_table_is_detected(original, path):
    tried = 0
    for (table,) in sql(original, "select name from sqlite_master where type = 'table'"):
        for _, column, kind, *_ in sql(original, f"pragma table_info({table})"):
            changed = {"BLOB": f"cast({column} || 'x' as blob)", "TEXT": f"coalesce({column}, '') || 'x'"}
            for (rowid,) in sql(original, f"select rowid from {table} where rowid % 3 = 1"):
                other = changed.get(kind, f"coalesce({column}, 0) + 3")
                shutil.copyfile(original, path)
                sql(path, f"update {table} set {column} = {other} where rowid = {rowid}")
                with pytest.raises(BackupDamaged):
                    verified_cuts(path)
                tried += 1
    assert tried > 50


@pytest.mark.deep
@pytest.mark.parametrize(
    ("statement", "problem"),
    [
        ("update kv set value = cast('lost' as blob) where cut = 2", "the keys of cut 2 do not match their hash"),
        ("update kv set value = 'text'", "wrong type"),
        ("update kv set key = 'text' where cut = 2", "wrong type"),
        ("update kv set version = -1", "wrong type or range"),
        ("update kv set cut = 1", "the number of keys in cut 1 is 5 instead of 4"),
        ("delete from kv where cut = 2", "the number of keys in cut 2 is 3 instead of 4"),
        ("insert into kv values (x'41', x'41', 1, 1, 1, null, 1, 1, 4)", "refers to a cut that is missing"),
        ("insert into kv values (5, x'41', 1, 1, 1, null, 1, 1, 1)", "wrong type"),
        ("delete from history", "the number of keys in cut 1"),
        ("update lease_versions set expires_ms = null", "the leases of cut 1 do not match"),
        ("delete from lease_versions where cut = 3", "the number of leases in cut 3"),
        ("delete from setting_versions where cut = 1", "the settings of cut 1"),
        ("delete from shards where cut = 2 and revision = 4", "the description of cut 2"),
        ("insert into missing_ranges values (1, x'41', x'')", "the description of cut 1"),
        ("delete from meta", "the description of cut 1"),
        ("delete from cuts where cut = 1", "cut 1 is missing"),
        ("delete from cuts where cut = 3", "refers to a cut that is missing"),
        ("delete from cuts", "cut 1 is missing"),
        ("drop table history", "its tables were changed"),
    ],
)
def test_verification_names_the_damage(original, path, statement, problem):
    shutil.copyfile(original, path)
    sql(path, statement)
    with pytest.raises(BackupDamaged, match=problem):
        verified_cuts(path)


def test_an_update_does_not_hide_earlier_damage(original, path):
    shutil.copyfile(original, path)
    sql(path, "update kv set value = x'41' where cut = 2")
    cut = append(path)
    with BackupReader(path) as backup:
        assert cut.row_hash != row_hash.hash_rows(backup.rows(cut, verify=False))


def test_no_row_of_a_damaged_cut_is_returned(original, path):
    shutil.copyfile(original, path)
    sql(path, "update kv set value = x'41' where cut = 2")
    with BackupReader(path) as backup:
        assert list(backup.rows(backup.cut(1)))
        for bounds in ((), (b"\xff",)):
            with pytest.raises(BackupDamaged, match="the keys of cut 3 do not match"):
                next(backup.rows(backup.latest, *bounds))


@pytest.mark.parametrize("length", [1, 16, 99, 100, 4096, 5000, -4096, -1])
def test_a_truncated_file_cannot_be_opened(original, path, length):
    path.write_bytes(original.read_bytes()[:length])
    with pytest.raises(BackupDamaged, match="truncated"):
        BackupReader(path)


@pytest.mark.parametrize("statement", ["vacuum", "analyze", "pragma journal_mode = wal", "create index i on kv(value)"])
def test_maintenance_with_other_tools_keeps_a_backup_usable(original, path, statement):
    shutil.copyfile(original, path)
    sql(path, statement)
    append(path)
    assert verified_cuts(path)[:3] == verified_cuts(original)
