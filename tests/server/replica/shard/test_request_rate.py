"""The rates of writes and reads, averaged over several seconds."""

import pytest

from ostraka_server.replica.shard.status import RATE_DECAY_S, RequestRate


def measured(*counts, every_s=2.0, began=100.0):
    """Return the rate after measuring these totals of writes and reads, one pair every `every_s` seconds."""
    load = RequestRate(began)
    for index, (writes, reads) in enumerate(counts, 1):
        load.measure(writes, reads, began + index * every_s)
    return load


def test_operations_before_the_first_measurement_are_not_load():
    """This happens when a shard with a million keys is opened."""
    assert measured((1_000_000, 0)).writes_per_s == 0


def test_steady_load_is_reported_exactly():
    load = measured(*((1_000_000 + 600 * at, 200 * at) for at in range(60)))
    assert load.writes_per_s == pytest.approx(300, rel=0.01)
    assert load.reads_per_s == pytest.approx(100, rel=0.01)


def test_rate_does_not_depend_on_the_measurement_interval():
    seldom = measured((1, 0), (1001, 500), every_s=10.0)
    often = measured((1, 0), *((1 + 100 * at, 50 * at) for at in range(1, 11)), every_s=1.0)
    assert often.writes_per_s == pytest.approx(seldom.writes_per_s)


def test_rate_decays_exponentially_after_the_load_ends():
    load = measured(*((1 + 1000 * at, 0) for at in range(60)))
    before = load.writes_per_s
    load.measure(59_001, 0, 100.0 + 120.0 + RATE_DECAY_S)
    assert load.writes_per_s == pytest.approx(before / 2.718, rel=0.01)
    load.measure(59_001, 0, 100.0 + 120.0 + 20 * RATE_DECAY_S)
    assert load.writes_per_s < 1e-4


def test_decreasing_counts_are_not_load():
    """This happens when a machine replaces one that had applied more operations."""
    load = measured((5000, 10), (4000, 10), (4010, 10))
    assert 0 < load.writes_per_s < 5


def test_measurement_without_elapsed_time_is_ignored():
    load = measured((1, 0), (201, 0))
    before = load.writes_per_s
    load.measure(9999, 9999, 104.0)
    load.measure(9999, 9999, 103.0)
    assert (load.writes_per_s, load.reads_per_s) == (before, 0)
