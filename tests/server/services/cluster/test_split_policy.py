"""The rules that keep automatic splits from using up the shards, without a cluster."""

from collections.abc import Callable
from itertools import count
from math import inf
from random import Random

import pytest

from ostraka_server.base.config import Split
from ostraka_server.routing.gateway.routing import SHARDS_MAX
from ostraka_server.services.cluster.split_policy import (
    AUTOMATIC_SHARDS_MAX,
    DIVIDED_S,
    SAMPLE_KEYS,
    ClusterState,
    LoadDivider,
    Postponed,
    ShardState,
    SplitNow,
    decide,
    pace,
    size_threshold,
)

GIB = 1 << 30
SETTINGS = Split(above_bytes=GIB, above_operations=1000)


def split_by_size(sizes: list[int]) -> None:
    """Halve the shards in `sizes` for as long as the policy allows it."""
    while True:
        largest = max(sizes)
        if largest <= GIB or isinstance(decide(SETTINGS, ShardState(largest), ClusterState(sizes, 0, inf)), Postponed):
            return
        place = sizes.index(largest)
        sizes[place : place + 1] = [largest // 2] * 2


@pytest.mark.parametrize(("daily_gib", "shards_max"), [(0.6, 5), (1.2, 6), (5, 32)])
def test_data_that_moves_to_a_new_prefix_each_day_stops_causing_splits(daily_gib: float, shards_max: int) -> None:
    daily = int(daily_gib * GIB)
    sizes = [0]
    for _ in range(1000):
        sizes[-1] += daily
        split_by_size(sizes)

        kept = daily
        for place in reversed(range(len(sizes))):
            sizes[place] = min(sizes[place], kept)
            kept -= sizes[place]
    assert 1 < len(sizes) <= shards_max


@pytest.mark.parametrize("is_appended", [False, True])
def test_growing_data_is_split_at_the_configured_size(is_appended: bool) -> None:
    random = Random(1)
    sizes = [0]
    for _ in range(500):
        sizes[-1 if is_appended else random.randrange(len(sizes))] += GIB // 10
        split_by_size(sizes)
        assert max(sizes) <= GIB


@pytest.mark.parametrize(
    ("sizes", "boundaries", "factor"),
    [
        pytest.param([0, 0, GIB + 1], 0, 1, id="fewer than two surplus shards"),
        pytest.param([0] * 10 + [GIB] * 40, 0, 1, id="a small share is empty"),
        pytest.param([0] * 4 + [GIB] * 4, 0, 8, id="twice the needed shards"),
        pytest.param([0] * 7 + [4 * GIB], 0, 8, id="a large shard needs several"),
        pytest.param([0] * 7 + [8 * GIB], 0, 1, id="the data has grown"),
        pytest.param([0] * 15 + [GIB], 15, 1, id="configured boundaries"),
        pytest.param([None] * 15 + [GIB], 0, 1, id="unknown sizes"),
    ],
)
def test_the_size_threshold_rises_only_with_many_surplus_shards(
    sizes: list[int | None], boundaries: int, factor: int
) -> None:
    assert size_threshold(GIB, ClusterState(sizes, boundaries)) == factor * GIB


def test_splits_slow_down_and_leave_shards_for_the_operator() -> None:
    shards_after = {}
    shards = 1
    changed_at = 0
    for now in range(0, 86_400, 2):
        while pace(shards, now - changed_at) is None:
            shards += 1
            changed_at = now
        shards_after[now] = shards
    assert shards_after[0] == 16
    assert shards_after[30] < 32
    assert shards_after[3600] < 96
    assert shards == AUTOMATIC_SHARDS_MAX == SHARDS_MAX - 16
    assert pace(shards, inf) is not None


@pytest.mark.parametrize(
    ("shard", "cluster", "reason"),
    [
        (ShardState(2 * GIB, is_pinned=True), ClusterState([None]), "pinned for etcd's API"),
        (ShardState(0, 2000), ClusterState([0]), "no key has yet divided the requests for 30 s"),
        (ShardState(2 * GIB), ClusterState([0, 0, 0, 2 * GIB]), "has risen from 1 GiB to 8,192.0 MiB"),
        (ShardState(2 * GIB), ClusterState([GIB] * 64, 0, 63), "automatic splits are 64 s apart"),
        (ShardState(0, 2000, b"m"), ClusterState([GIB] * 64, 0, 63), "automatic splits are 64 s apart"),
        (ShardState(0, 2000), ClusterState([GIB] * 112, 0, inf), "automatic splits stop at 112"),
    ],
)
def test_a_postponed_split_has_a_reason(shard: ShardState, cluster: ClusterState, reason: str) -> None:
    decision = decide(SETTINGS, shard, cluster)
    assert isinstance(decision, Postponed) and reason in decision.why


def test_either_threshold_can_cause_a_split_that_the_other_would_not() -> None:
    by_size = decide(SETTINGS, ShardState(2 * GIB, 2000), ClusterState([2 * GIB]))
    assert by_size == SplitNow(None, "it exceeds split.above_bytes")
    by_load = decide(SETTINGS, ShardState(2 * GIB, 2000, b"m"), ClusterState([0, 0, 0, 2 * GIB]))
    assert by_load == SplitNow(b"m", "it exceeds split.above_operations")


def first_dividing_key(next_key: Callable[[Random, int], bytes], per_check: int = SAMPLE_KEYS) -> tuple[int, bytes]:
    """Return the time and the key of the first split within 10 minutes, or (0, b"") if there is none."""
    divider = LoadDivider()
    random = Random(1)
    numbers = count()
    for now in range(0, 600, 2):
        divider.observe([next_key(random, next(numbers)) for _ in range(per_check)], now)
        if divider.key is not None:
            return now, divider.key
    return 0, b""


def spread(random: Random, _: int) -> bytes:
    return b"%03d" % random.randrange(1000)


@pytest.mark.deep
@pytest.mark.parametrize("per_check", [5, SAMPLE_KEYS])
@pytest.mark.parametrize(
    "next_key",
    [
        pytest.param(lambda _, number: b"%09d" % number, id="appended"),
        pytest.param(lambda _, number: b"%09d" % (10**8 - number), id="prepended"),
        pytest.param(lambda random, number: b"%09d" % (number + random.randrange(50)), id="appended concurrently"),
        pytest.param(lambda random, number: spread(random, 0) if number % 10 == 0 else b"500", id="hot key"),
        pytest.param(lambda *_: b"only", id="one key"),
    ],
)
def test_no_key_divides_appends_or_a_hot_key(next_key: Callable[[Random, int], bytes], per_check: int) -> None:
    assert first_dividing_key(next_key, per_check) == (0, b"")


def test_spread_requests_are_divided_at_their_median_after_the_observation() -> None:
    now, key = first_dividing_key(spread)
    assert now == DIVIDED_S
    assert b"400" < key < b"600"


def test_two_streams_of_appends_are_divided_between_them() -> None:
    now, key = first_dividing_key(lambda random, number: b"%c%09d" % (random.choice(b"aab"), number))
    assert now and b"a999" < key < b"b%09d" % (3 * SAMPLE_KEYS)


def test_two_hot_keys_are_separated_even_if_the_first_is_the_median() -> None:
    assert first_dividing_key(lambda _, number: b"b" if number % 3 == 0 else b"a") == (DIVIDED_S, b"b")


def test_the_observation_starts_again_when_the_load_moves() -> None:
    now, key = first_dividing_key(lambda random, number: b"ab"[number >= 10 * SAMPLE_KEYS :] + spread(random, 0))
    assert now == 20 + DIVIDED_S
    assert key.startswith(b"b")
