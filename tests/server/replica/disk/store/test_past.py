"""Compares the store's old row versions with a dict-based model, on random histories."""

from itertools import product
from pathlib import Path
from random import Random

import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import END, Delta, MachineState
from ostraka_server.replica.disk.store import ConnectionFactory, FileFactory, MemoryFactory, Owner, Store, blocks, past
from tests.server.past_rows import PastRow
from tests.server.replica.disk.store.histories import History
from tests.server.rules.machine.bases import DictBase, stored_at
from tests.tiers import quick_and_deep

OWNER = Owner("c", "n1", 1)


@pytest.fixture(params=["file", "memory"])
def factory(request: pytest.FixtureRequest, tmp_path: Path) -> ConnectionFactory:
    return FileFactory(tmp_path / "s.db") if request.param == "file" else MemoryFactory()


@pytest.fixture(autouse=True, params=["tight", "as it is"])
def packing(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also run with tiny runs and blocks. Otherwise, these histories would fit in one run of one block."""
    if request.param == "tight":
        monkeypatch.setattr(past, "RUN_ROWS_MAX", 6)
        monkeypatch.setattr(past, "MERGED_ROWS_MAX", 20)
        monkeypatch.setattr(blocks, "BLOCK_ROWS_MAX", 3)


def past_of(store: Store) -> list[PastRow]:
    """Return all old versions in storage order."""
    found = store._writer.execute(f"SELECT {blocks.COLUMNS} FROM past ORDER BY run, key, end_revision")
    return [PastRow(*row) for cells in found for row in blocks.Block(cells, "it").rows()]


def runs_of(store: Store) -> list[tuple[int, int]]:
    """Return each run with its number of rows."""
    return store._writer.execute("SELECT run, sum(rows) FROM past GROUP BY run ORDER BY run").fetchall()


def restarted(store: Store, factory: ConnectionFactory) -> Store:
    if isinstance(factory, MemoryFactory):
        factory = MemoryFactory(factory.serialize())
    store.close()
    return Store.open(factory, OWNER)


def assert_same(store: Store, model: DictBase, revision: int, start: bytes, end: bytes | None) -> None:
    for key in {*model.rows, *(key for key, _ in model.past)}:
        assert store.get_at(key, revision) == model.get_at(key, revision)
    rows = stored_at(store, revision)
    expected = [row for key, row in sorted(model._at(revision).items()) if start <= key and (end is None or key < end)]
    for values, descending in product((True, False), repeat=2):
        with rows.scan(start, end, values=values, descending=descending) as found:
            assert [*found][:: -1 if descending else 1] == [
                row if values else row._replace(value=b"") for row in expected
            ]
    assert rows.count(start, end) == len(expected)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep([0], [1]))
def test_reads_at_any_revision_match_the_model(factory: ConnectionFactory, seed: int) -> None:
    history, model, store = History(Random(seed)), DictBase(), Store.open(factory, OWNER)
    for _ in range(20):
        delta = history.delta()
        for base in (store, model):
            base.write(delta)
        for revision in history.random.sample(history.revisions, min(8, len(history.revisions))):
            start, end = sorted(history.random.sample(history.keys, 2))
            assert_same(store, model, revision, *history.random.choice(((b"", None), (start, None), (start, end))))
        assert store.records() == model.records()
    again = restarted(store, factory)
    for revision in history.revisions:
        assert_same(again, model, revision, b"", None)
    assert again.records() == model.records() != {}
    again.close()


def test_repeated_write_is_idempotent(factory: ConnectionFactory) -> None:
    history, store = History(Random(7)), Store.open(factory, OWNER)
    for _ in range(3):
        delta = history.delta()
        for _ in range(2):
            store.write(delta)
    again = restarted(store, factory)
    assert again.count(b"", None) == (len(history.rows), history.slot)
    again.close()


def test_concurrent_flush_does_not_change_a_scan(tmp_path: Path) -> None:
    history, store = History(Random(8)), Store.open(FileFactory(tmp_path / "s.db"), OWNER)
    model = DictBase()
    for _ in range(4):
        delta = history.delta()
        store.write(delta)
        model.write(delta)
    revision = history.revision
    expected = sorted(model._at(revision).values())
    with stored_at(store, revision).scan(b"", None, values=True) as rows:
        first = next(rows)
        for _ in range(4):
            store.write(history.delta())
        assert [first, *rows] == expected
    with stored_at(store, revision).scan(b"", None, values=True) as rows:
        assert [*rows] == expected
    store.close()


@pytest.mark.deep
@pytest.mark.parametrize("blocks_max", quick_and_deep([1], [1000]))
def test_compacted_versions_are_reclaimed_incrementally_and_others_are_kept(
    factory: ConnectionFactory, blocks_max: int
) -> None:
    history, model, store = History(Random(9)), DictBase(), Store.open(factory, OWNER)
    compact = 0
    for _ in range(20):
        delta = history.delta()
        store.write(delta)
        model.write(delta)
        if history.random.random() < 0.3:
            compact = max(compact, history.random.choice(history.revisions))
            steps = 1
            while store.garbage.reclaim(compact, blocks_max):
                steps += 1
                assert steps < 1000
            model.reclaim(compact, blocks_max)
            for revision in history.revisions:
                if revision >= compact:
                    assert_same(store, model, revision, b"", None)
            assert all(run > compact for run, _ in runs_of(store)), "no run may consist only of garbage"
            assert store.past_rows == len(past_of(store)) >= len(model.past)
    assert store.records() == model.records()
    restarted(store, factory).close()


@pytest.mark.deep
def test_interrupted_reclamation_resumes_after_a_restart(factory: ConnectionFactory) -> None:
    history, store = History(Random(10)), Store.open(factory, OWNER)
    for _ in range(10):
        store.write(history.delta())
    more = store.garbage.reclaim(history.revision, 1)
    again = restarted(store, factory)
    while more:
        more = again.garbage.reclaim(history.revision, 1)
    assert past_of(again) == [] and again.past_rows == 0
    again.close()


@pytest.mark.deep
def test_a_file_shrinks_while_it_is_open(tmp_path: Path) -> None:
    path = tmp_path / "s.db"
    store = Store.open(FileFactory(path), OWNER)
    rows = [PastRow(b"%d" % number, bytes(1000), 2, 2 + number, 1, 0, 3 + number) for number in range(4000)]
    store.write(Delta({}, rows, {}, MachineState(1, 5000, bytes(16), HIGHEST)))
    store.checkpoint()
    before = path.stat().st_size
    steps = 1
    while store.garbage.reclaim(5000, 20):
        steps += 1
    assert steps > 4000 / blocks.BLOCK_ROWS_MAX / 20
    while store.trimmer.trim(256):
        pass
    assert path.stat().st_size < before / 10
    store.close()


@pytest.mark.scaled
@pytest.mark.parametrize("changes", [1, 3, 7, 40])
def test_small_flushes_are_merged_into_few_runs(changes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(past, "MERGED_ROWS_MAX", 64)
    history, store = History(Random(11)), Store.open(MemoryFactory(), OWNER)
    written: list[PastRow] = []
    for _ in range(400 // changes):
        delta = history.delta(changes)
        store.write(delta)
        written += [PastRow(*row) for row in delta.past]
    assert sorted(past_of(store)) == sorted(written)
    found = runs_of(store)
    assert all(rows <= 64 for _, rows in found)
    assert len(found) <= len(written) / 16 + 6
    store.close()


def test_rows_ended_by_one_revision_stay_in_one_run_beyond_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(past, "RUN_ROWS_MAX", 10)
    store = Store.open(MemoryFactory(), OWNER)
    ends = [3] * 4 + [4] * 25 + [5] * 12 + [6] * 2
    rows = [PastRow(b"%d" % number, b"", 2, 2, 1, 0, end) for number, end in enumerate(ends)]
    store.write(Delta({}, rows, {}, MachineState(1, 6, bytes(16), HIGHEST)))
    assert runs_of(store) == [(4, 29), (5, 12), (6, 2)]
    assert all(store.get_at(row.key, row.end_revision - 1) == row[:END] for row in rows)
    assert not any(store.get_at(row.key, row.end_revision) for row in rows)
    store.close()


def test_large_runs_are_not_rewritten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(past, "MERGED_BYTES_MAX", 1000)
    store = Store.open(MemoryFactory(), OWNER)
    # A run would have only references to values above these sizes.
    store._factory.thresholds = store._factory.thresholds._replace(copied_bytes=2000, short_lived_bytes=2000)
    for slot, size in enumerate((100, 100, 900, 100, 2000, 100), 1):
        row = PastRow(b"key", bytes(size), 2, 2 * slot, 1, 0, 2 * slot + 1)
        store.write(Delta({}, [row], {}, MachineState(slot, 2 * slot + 1, bytes(16), HIGHEST)))
    assert runs_of(store) == [(5, 2), (7, 1), (9, 1), (11, 1), (13, 1)]
    store.close()


@pytest.mark.parametrize("seed", range(3))
def test_a_block_does_not_depend_on_the_blocks_before_it(seed: int) -> None:
    random = Random(seed)

    def version(number: int) -> PastRow:
        lease = int(random.random() < 0.01)
        if random.random() < 0.7:
            size = blocks.REFERENCED_BYTES_MAX // 2 if random.random() < 0.05 else 2000
            return PastRow(b"%04d" % number, blocks.REFERENCE.pack(number, size, 0), 2, 2, -1, lease, 3)
        return PastRow(b"%04d" % number, bytes(random.choice((0, 100, 1000, 5000))), 2, 2, 1, lease, 3)

    rest = [version(number) for number in range(600)]
    for block in list(blocks.divide(rest, 8192)):
        assert block == next(blocks.divide(rest, 8192))
        referenced = [blocks.REFERENCE.unpack(row.value)[1] for row in block[:-1] if row.version < 0]
        assert sum(referenced) < blocks.REFERENCED_BYTES_MAX
        rest = rest[len(block) :]
    assert not rest
