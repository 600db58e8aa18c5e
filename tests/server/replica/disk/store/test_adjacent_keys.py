"""The queries that treat many keys as one range select the right rows, and a bounded size."""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, combinations

import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import CHECKSUMS, EMPTY_STATE, Delta, Row
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store
from ostraka_server.replica.disk.store.layout import Thresholds
from ostraka_server.replica.disk.store.verification import verify

OWNER = Owner("c", "n1", 1)


@pytest.fixture
def store() -> Iterator[Store]:
    factory = MemoryFactory()
    factory.thresholds = Thresholds(one_tier_rows=2)  # The second flush writes to the recent tier.
    with closing(Store.open(factory, OWNER)) as store:
        yield store


def flush(store: Store, slot: int, written: list[bytes], deleted: tuple[bytes, ...] = ()) -> None:
    changes = {key: Row(key, b"", slot, slot, 1) for key in written} | dict.fromkeys(deleted)
    store.write(Delta(changes, (), {}, EMPTY_STATE._replace(applied_slot=slot, revision=slot, level=HIGHEST)))


@pytest.mark.parametrize(
    "deleted", [*combinations([b"a", b"b", b"c", b"d", b"e"], 2), (b"a", b"b", b"c"), (b"a", b"d", b"e")], ids=str
)
def test_a_flush_keeps_the_keys_between_those_that_it_deletes(store, deleted) -> None:
    """The keys a, c and e are in the main tier, b is in the recent one, and d does not exist."""
    flush(store, 1, [b"a", b"c", b"e"])
    flush(store, 2, [b"b"])
    flush(store, 3, [], deleted)

    with store.scan(b"", None, values=False) as batches:
        assert [row.key for row in chain(*batches)] == sorted({b"a", b"b", b"c", b"e"}.difference(deleted))
    assert verify(store._reader, "store") == 3


@pytest.mark.parametrize("values", [False, CHECKSUMS])
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("keys_max", [50, 100, 200])
def test_a_window_of_long_keys_is_limited_by_their_size(store, values, descending, keys_max) -> None:
    flush(store, 1, [b"%01000d" % number for number in range(100)])
    window = store.window(b"", None, keys_max, 10_000, values=values, descending=descending)
    assert (window.keys, window.size) == (10, 10_000)
