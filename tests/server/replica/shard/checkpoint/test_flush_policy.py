"""The size of a flush follows its cost, and replicas do not flush together."""

from math import sqrt
from random import Random

import pytest

from ostraka_server.replica.shard.checkpoint.flush_policy import BYTES_MAX, BYTES_MIN, FlushCost, FlushPolicy
from ostraka_server.rules.machine.mvcc.overlay import PAST_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES


def sizes(policy: FlushPolicy, puts_per_s: float, value_bytes: int = 128, index_bytes: int = 0) -> list[float]:
    """Return the limits of 12 flushes of overwrites. A row costs 16 µs in a flush of 2,000, and less in larger ones."""
    put_bytes = ROW_OVERHEAD_BYTES + PAST_OVERHEAD_BYTES + 2 * value_bytes
    found = []
    for _ in range(12):
        rows = int(policy.start_bytes / put_bytes)
        cpu_s = 16e-6 * sqrt(2000 * rows) + 3e-9 * value_bytes * rows
        policy.record(FlushCost(rows * put_bytes, rows, rows, index_bytes, cpu_s, rows / puts_per_s))
        found.append(policy.start_bytes)
    return found


def fixed_policy() -> FlushPolicy:
    return FlushPolicy(10.0, 2048, random=None)


@pytest.mark.parametrize(("puts_per_s", "value_bytes"), [(1000, 128), (200, 65_536), (1000, 65_536)])
def test_flushes_stay_small_if_larger_ones_would_save_little(puts_per_s, value_bytes):
    assert set(sizes(fixed_policy(), puts_per_s, value_bytes)) == {BYTES_MIN}


def test_flushes_follow_the_load_within_a_few_steps_and_do_not_oscillate():
    policy = fixed_policy()
    assert set(sizes(policy, 20_000)[1:]) == {BYTES_MAX}
    medium = sizes(policy, 4400)[3:]
    assert 2 * BYTES_MIN < min(medium) <= max(medium) < min(1.1 * min(medium), BYTES_MAX / 2)
    assert set(sizes(policy, 1000)[2:]) == {BYTES_MIN}


def test_a_flush_is_as_large_as_the_index_that_it_rewrites():
    assert set(sizes(fixed_policy(), 100, index_bytes=30 << 20)) == {30 << 20}


def test_the_limits_differ_between_replicas_and_flushes_but_never_exceed_the_settings():
    limits = set()
    for seed in range(3):
        policy = FlushPolicy(10.0, 2048, Random(seed))
        for _ in range(2):
            sizes(policy, 100)
            assert policy.start_bytes <= BYTES_MIN and policy.start_entries <= 2048 and 5.0 < policy.delay_s <= 10.0
            limits |= {policy.start_bytes, policy.start_entries, policy.delay_s}
    assert len(limits) == 3 * 2 * 3
