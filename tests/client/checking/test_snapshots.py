"""The checker of snapshots detects a violation of each property, and accepts what the properties allow."""

import pytest

from ostraka.checking._snapshots import Property, VersionedCall, check_snapshots


def write(written, read=None, client=1, began=0, ended=50):
    return VersionedCall(client, began, ended, read or {}, written)


def snapshot(is_fresh=True, **versions):
    return VersionedCall(9, 10, 60, versions, {}, is_snapshot=True, is_fresh=is_fresh)


HISTORIES = {
    "half of a transaction": (Property.ATOMIC, [write({"a": 1, "b": 1})]),
    "a write that was read": (Property.CAUSAL, [write({"b": 1}), write({"a": 1}, {"b": 1}, client=2)]),
    "through a key that was not read": (Property.CAUSAL, [write({"b": 1, "c": 1}), write({"a": 1, "c": 2}, client=2)]),
    "an acknowledged write": (Property.FRESH, [write({"b": 1}, ended=5)]),
    "an earlier write": (Property.CLIENT_ORDER, [write({"b": 1}, ended=20), write({"a": 1}, began=30)]),
    "an earlier read": (Property.CLIENT_ORDER, [write({}, {"b": 1}, ended=20), write({"a": 1}, began=30)]),
}


@pytest.mark.parametrize(("violates", "calls"), HISTORIES.values(), ids=HISTORIES)
def test_a_snapshot_that_lacks_a_needed_write_is_reported(violates, calls):
    problem = check_snapshots([*calls, snapshot(a=1, b=0)])
    assert (problem.violates, problem.key, problem.needed) == (violates, "b", 1)
    assert check_snapshots([*calls, snapshot(a=1, b=1)]) is None


def test_independent_writes_of_different_clients_may_appear_in_either_order():
    calls = [write({"b": 1}, ended=20), write({"a": 1}, client=2, began=30)]
    assert check_snapshots([*calls, snapshot(a=1, b=0), snapshot(a=0, b=1)]) is None


def test_a_read_of_the_past_need_not_be_fresh():
    assert check_snapshots([write({"b": 1}, ended=5), snapshot(a=0, b=0, is_fresh=False)]) is None
