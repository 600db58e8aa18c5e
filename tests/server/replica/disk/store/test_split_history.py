"""After a split, the two stores together have exactly the history of the parent, wherever the split falls.

Blocks and runs are tiny, and each key is tried as the split key. The split therefore falls on the first and the last
key of blocks and runs, and between the blocks that hold the versions of one key.
"""

from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from random import Random

import pytest

from ostraka_server.base.values import END, MOD
from ostraka_server.replica.disk.store import (
    MemoryFactory,
    Owner,
    Store,
    blocks,
    copy_for_child,
    past,
    sweeping,
    versions,
)
from ostraka_server.replica.disk.store.layout import SMALL_THRESHOLDS
from tests.server.replica.disk.store.histories import History
from tests.server.rules.machine.bases import stored_at
from tests.tiers import quick_and_deep, sampled

PARENT = Owner("c", "n1", 1)
CHILD = Owner("c", "n1", 2)
KEYS = [b"\0", b"a", b"a\0", b"a\0\0", b"l\xff", b"m", b"m\0", b"\xff"]
SPLIT_KEYS = [*KEYS, b"b", b"\xff\0"]
NEVER = 1 << 62


@pytest.fixture(autouse=True)
def _tiny_blocks_and_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ROWS_MAX", 3)
    monkeypatch.setattr(past, "RUN_ROWS_MAX", 8)
    monkeypatch.setattr(past, "MERGED_ROWS_MAX", 16)
    monkeypatch.setattr(versions, "LOG_IDS_MAX", 7)
    monkeypatch.setattr(sweeping, "GARBAGE_SHARE", 0.0)  # Otherwise a child would never sweep.


def factory_of(image: bytes | None = None) -> MemoryFactory:
    factory = MemoryFactory() if image is None else MemoryFactory(image)
    factory.thresholds = SMALL_THRESHOLDS
    return factory


def read_all(read) -> list:
    """Return the rows of all pages of a read that takes a cursor."""
    rows, cursor = read(None)
    while cursor is not None:
        more, cursor = read(cursor)
        rows = [*rows, *more]
    return list(rows)


class Shard:
    """The store of the keys in `[start, end)`, and a list of every version that has been written to it."""

    def __init__(self, factory: MemoryFactory, owner: Owner, history: History) -> None:
        self.factory = factory
        self.owner = owner
        self.store = Store.open(factory, owner)
        self.history = history
        self.ended: list[tuple] = []
        self.start = b""
        self.end: bytes | None = None
        self.compacted = 1

    def flush(self, changes: int) -> None:
        delta = self.history.delta(changes)
        self.ended += map(tuple, delta.past)
        self.store.write(delta)

    def halves(self, at: bytes) -> Iterator[Shard]:
        """Yield the child of a split at a key, and what remains of a copy of this shard."""
        child = factory_of()
        image = child.begin()
        copy_for_child(self.factory, PARENT.group, image, CHILD, at)
        child.replace(image)

        for factory, owner, start, end in (child, CHILD, at, None), (self._copy(), PARENT, b"", at):
            half = Shard(factory, owner, deepcopy(self.history))
            half.start = start
            half.end = end
            half.ended = [row for row in self.ended if half.has(row[0])]
            half.history.keys = list(filter(half.has, KEYS))
            half.history.rows = {key: row for key, row in self.history.rows.items() if half.has(key)}
            yield half
            half.store.close()

    def has(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    def clean_up(self) -> None:
        """Do all pending upkeep, and then reopen the store, which verifies its checksums and totals."""
        bounds = self.start, self.end or b""
        while self.store.garbage.delete_outside(*bounds, 2) or self.store.garbage.reclaim(self.compacted, 2):
            pass
        while self.store.garbage.sweep(self.compacted, *bounds, 16):
            pass

        self.factory = self._copy()
        self.store.close()
        self.store = Store.open(self.factory, self.owner)
        assert self.store.rows == len(self.history.rows)

    def check(self) -> None:
        """Compare each kind of read with the list of versions, at every revision that has not been compacted."""
        written = sorted([*self.ended, *((*row, NEVER) for row in self.history.rows.values())])
        revisions = [each for each in self.history.revisions if each >= self.compacted]
        for revision in revisions:
            alive = {row[0]: row[:END] for row in written if row[MOD] <= revision < row[END]}
            with stored_at(self.store, revision).scan(self.start, self.end, values=True) as rows:
                assert list(rows) == list(alive.values()), f"the range at {revision}"
            for key in self.history.keys:
                assert self.store.get_at(key, revision) == alive.get(key), f"{key!r} at {revision}"

        for after in revisions[::8]:
            self._check_changes(written, after)

    def _check_changes(self, written: list[tuple], after: int) -> None:
        span = self.start, self.end, after, self.history.revision
        ended = read_all(lambda cursor: self.store.past_changed(*span, cursor))
        assert set(ended) == {row for row in written if after < row[END] < NEVER}

        if (lifetime_max := self.store.log_span(after)) is not None:
            logged = set(read_all(lambda cursor: self.store.logged(*span, cursor)))
            later = [row for row in written if row[MOD] > after]
            assert logged <= {row[:END] for row in later}
            assert logged >= {row[:END] for row in later if row[END] - row[MOD] > lifetime_max}

    def _copy(self) -> MemoryFactory:
        return factory_of(self.factory.serialize())


def parent_with(seed: int) -> Shard:
    """Return a shard whose values are copied into the history, referenced by it, or divided between two tables."""
    history = History(Random(seed), sizes=(0, 5, 17, 2500, 5000))
    history.keys = KEYS
    parent = Shard(factory_of(), PARENT, history)
    for changes in 20, 3, 14, 2, 4:
        parent.flush(changes)
    return parent


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep([0], range(1, 6)))
def test_both_halves_together_have_exactly_the_history_of_the_parent(seed: int) -> None:
    parent = parent_with(seed)
    with closing(parent.store):
        for at in sampled(SPLIT_KEYS):
            for half in parent.halves(at):
                half.check()

                # A flush merges the inherited runs, and the upkeep removes the values of the other half.
                if half.history.keys:
                    half.flush(6)
                half.clean_up()
                half.check()

                half.compacted = half.history.revisions[-12]
                half.clean_up()
                half.check()
