"""Whether deletes of single keys count toward the limits of `prev_kv`, at feature level 11 and above."""

import pytest

from ostraka_server.base.levels import Level
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine.mvcc import deleting, layers, level_11_deletes
from tests.server.rules.machine.commands import delete, put, txn
from tests.server.rules.machine.txn.staging import Shard

ITEMS = [b"item/%d" % number for number in range(6)]
ALL_ITEMS = delete(b"item/", b"item0", prev_kv=True)
INDEX = delete(b"index", prev_kv=True)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(deleting, "DELETE_PREV_KEYS_MAX", len(ITEMS))
    monkeypatch.setattr(deleting, "STEP_KEYS", 4)
    monkeypatch.setattr(level_11_deletes, "EXEMPT_ROWS_MAX", 4)
    monkeypatch.setattr(layers, "WINDOW_CHANGES_MAX", 2)


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize(
    ("level", "deletes", "is_rejected"),
    [
        (Level.RELEASE_0_4, [ALL_ITEMS, INDEX], True),
        (Level.RELEASE_0_4, [INDEX, ALL_ITEMS], False),
        (Level.EXEMPT_SINGLE_DELETES, [ALL_ITEMS, INDEX], False),
        (Level.EXEMPT_SINGLE_DELETES, [INDEX, ALL_ITEMS], False),
    ],
)
def test_the_result_does_not_depend_on_what_was_flushed(level, deletes, is_rejected, is_flushed):
    shard = Shard(*map(put, ITEMS), put(b"index"), level=level)
    if is_flushed:
        shard.restart()

    (result,) = shard.apply(txn(then=deletes))

    assert isinstance(result, Rejected) == is_rejected
    assert (shard.value(b"index") is not None) == is_rejected
