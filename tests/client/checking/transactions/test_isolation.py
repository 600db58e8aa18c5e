"""Tests that larger histories show exactly the anomalies that the literature predicts for their isolation level."""

import random

import pytest

from ostraka.checking.transactions import Order, check_lists, check_registers
from tests.client.checking.transactions.executor import Isolation, Shape, executed

both = pytest.mark.parametrize("lists", [True, False], ids=["lists", "registers"])


def found(isolation: Isolation, lists: bool, order: Order) -> set[str]:
    """Return the names of all anomalies found in 60 random histories."""
    names = set()
    for seed in range(60):
        shape = Shape(isolation, lists, keys=1 + seed % 5, overlap=1 + seed % 7, unknown=0.1, failed=0.1)
        history = executed(random.Random(seed), 60, shape)
        result = (check_lists if lists else check_registers)(history, order)
        names |= {anomaly.phenomenon.title for anomaly in result.anomalies}
    return names


@pytest.mark.deep
@both
def test_strictly_serializable_store_has_no_anomalies(lists: bool) -> None:
    assert found(Isolation.STRICT, lists, Order.REALTIME) == set()


@pytest.mark.deep
@both
def test_stale_reads_are_anomalies_only_under_real_time_order(lists: bool) -> None:
    assert found(Isolation.STALE, lists, Order.DATA) == set()
    assert {"G-single"} <= found(Isolation.STALE, lists, Order.REALTIME) <= {"G-single", "G-nonadjacent", "G2-item"}


@pytest.mark.scaled
@both
def test_snapshot_isolation_shows_write_skew_only(lists: bool) -> None:
    assert found(Isolation.SNAPSHOT, lists, Order.REALTIME) == {"G2-item"}


@pytest.mark.deep
@both
def test_read_committed_shows_no_dirty_write_or_read(lists: bool) -> None:
    names = found(Isolation.READ_COMMITTED, lists, Order.REALTIME)
    assert {"G-single", "lost update"} <= names <= {"G-single", "lost update", "G-nonadjacent", "G2-item"}
