"""Which history a node discards when its disk is low."""

from __future__ import annotations

from random import Random

import pytest

from ostraka_server.config.sections import MiB
from ostraka_server.disk.store import HistoryPart
from ostraka_server.hosting.history_budget import ShardHistory, Space, choose_discards

LOW, NEEDED, FLOOR = 120, 80, 40
"""The thresholds in MiB. The node wants 140 MiB, and takes recent or held history below 90 MiB, up to 100 MiB."""


def shard(size: int, *, aged: int = 1000, held: int = 0) -> ShardHistory:
    """Return a history with 1 MiB at each revision from 1 to `size`."""
    return ShardHistory([HistoryPart(revision, MiB) for revision in range(1, size + 1)], aged, held)


def chosen(free: int, *shards: ShardHistory, segment: int = 0) -> dict[int, tuple[int, bool]]:
    """Return the revision through which each shard is discarded, and whether that passes a hold."""
    space = Space(free * MiB, LOW * MiB, NEEDED * MiB, FLOOR * MiB, segment * MiB)
    discards = choose_discards(dict(enumerate(shards, 1)), space)
    return {each.group: (each.through, each.overrides_holds) for each in discards}


def test_nothing_is_discarded_if_enough_space_will_be_free() -> None:
    assert chosen(LOW, shard(500)) == {}
    assert chosen(0) == {}


def test_the_shard_with_the_most_history_pays_until_another_has_as_much() -> None:
    assert chosen(119, shard(21), shard(81)) == {2: (31, False)}
    assert chosen(70, shard(21), shard(81)) == {1: (10, False), 2: (70, False)}


def test_a_shard_with_little_history_keeps_it() -> None:
    assert chosen(0, shard(1), shard(10)) == {2: (9, False)}


def test_many_shards_with_little_history_cannot_fill_a_disk_together() -> None:
    assert len(chosen(70, *[shard(1)] * 64)) == 64


def test_recent_and_held_history_stays_while_writes_are_not_in_danger() -> None:
    assert chosen(85, shard(100, aged=3), shard(100, held=3)) == {1: (3, False), 2: (2, False)}


def test_a_quiet_shard_does_not_pay_for_the_recent_history_of_a_busy_one() -> None:
    assert chosen(100, shard(20), shard(100, aged=0)) == {}
    assert chosen(80, shard(20), shard(100, aged=0)) == {2: (20, False)}


def test_the_next_log_segment_counts_toward_that_danger() -> None:
    assert chosen(105, shard(100, held=1), segment=15) == {}
    assert chosen(104, shard(100, held=1), segment=15) == {1: (11, True)}


def test_held_history_goes_last_even_if_its_shard_has_the_most() -> None:
    assert chosen(85, shard(20, aged=0), shard(500, held=1)) == {1: (15, False)}
    assert chosen(70, shard(11, aged=0), shard(500, held=1)) == {1: (10, False), 2: (20, True)}


@pytest.mark.parametrize(("free", "is_taken"), [(70, True), (69, False), (40, False), (30, True), (29, False)])
def test_recent_and_held_history_goes_only_if_that_lifts_the_node_above_a_threshold(free: int, is_taken: bool) -> None:
    assert bool(chosen(free, shard(11, held=1))) == is_taken
    assert bool(chosen(free, shard(11, aged=0))) == is_taken


def test_a_choice_that_has_been_applied_is_followed_by_none_of_recent_or_held_history() -> None:
    random = Random(1)
    for _ in range(200):
        free = random.randrange(LOW)
        shards = [shard(random.randrange(80), aged=random.randrange(80), held=random.randrange(40)) for _ in range(3)]
        through = {number: each[0] for number, each in chosen(free, *shards).items()}

        rest = [each._replace(parts=each.parts[through.get(number, 0) :]) for number, each in enumerate(shards, 1)]
        for number, (revision, overrides_holds) in chosen(free + sum(through.values()), *rest).items():
            assert revision <= shards[number - 1].aged_revision
            assert not overrides_holds
