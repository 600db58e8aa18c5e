"""The scrub that `ostraka check` requests finds every value that a read of its key would reject."""

from __future__ import annotations

from random import Random

import pytest

from ostraka_server.disk.store import DamagedStore, MemoryFactory, Store, StoreError, past
from ostraka_server.disk.store.layout import Thresholds
from ostraka_server.levels import HIGHEST
from tests.disk.store.filled_stores import OWNER, filled
from tests.disk.store.histories import History


def flush(store, delta):
    store.write(delta._replace(state=delta.state._replace(level=HIGHEST)))


def scrubbing():
    history = History(Random(1), keys=60, sizes=(5, 2500))
    store = Store.open(MemoryFactory(), OWNER)
    for _ in range(3):
        flush(store, history.delta(40))
    store.begin_scrub(even_if_small=True, for_check=True)
    return store, history


def finish(store):
    while store.scrub(500):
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


def test_only_a_requested_scrub_counts_as_a_check():
    store, _ = scrubbing()
    assert store.is_checking

    finish(store)
    assert not store.is_checking

    store.begin_scrub(even_if_small=True)
    assert not store.is_checking


def test_a_flush_after_each_step_neither_restarts_the_scrub_nor_looks_like_damage():
    store, history = scrubbing()
    for _ in range(100):
        if not store.scrub(3):
            break
        flush(store, history.delta(4))
    assert not store.is_scrubbing


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_flush_that_fails_does_not_look_like_damage(monkeypatch, is_repeated):
    def fail(*_):
        raise StoreError("the disk is full")

    store, history = scrubbing()
    store.scrub(4)
    delta = history.delta(20)
    with monkeypatch.context() as patch:
        patch.setattr(past, "append", fail)
        with pytest.raises(StoreError):
            flush(store, delta)

    if is_repeated:
        flush(store, delta)
    finish(store)


def test_a_split_does_not_look_like_damage():
    store, history = scrubbing()
    store.scrub(4)
    assert store.delete_outside(sorted(history.rows)[5], b"", 100)
    finish(store)
