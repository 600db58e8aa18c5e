"""The rule by which history yields to work that needs its space."""

from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from ostraka_server.base.config.sections import MiB
from ostraka_server.replica.disk.directory.disk_reserve import DiskReserve
from ostraka_server.replica.disk.store import HistoryPart
from ostraka_server.services.hosting.history_budget import (
    ShardHistory,
    choose_discards,
    latest_per_shard,
    need_of_copy,
    needs_of_requests,
)
from ostraka_server.services.hosting.space_recovery import SHORTAGES
from ostraka_server.wire.membership_pb2 import Discard

RESERVE = DiskReserve(Path(), 256 * MiB, Mock(), Mock(), Mock(), segment_bytes=64 * MiB)
REQUESTS = needs_of_requests(RESERVE)
NEEDS = REQUESTS | {
    "snapshot": need_of_copy(Discard.SNAPSHOT, RESERVE.needed_bytes, 480 * MiB),
    "split": need_of_copy(Discard.SPLIT, RESERVE.needed_bytes, 480 * MiB),
}

TABLE = {
    "headroom": (480, 480, 560, {"old"}),
    "next segment": (384, 424, 464, {"old", "recent", "held"}),
    "writes": (320, 360, 400, {"old", "recent", "held"}),
    "locks": (192, 216, 240, {"old", "recent", "held"}),
    "deletes": (64, 72, 80, {"old", "recent", "held"}),
    "snapshot": (800, 900, 1000, {"old", "recent", "held"}),
    "split": (800, 900, 1000, {"old", "recent"}),
}
"""For each kind of work: the free MiB that it needs, below which and up to which history yields, and which history."""

every_work = pytest.mark.parametrize("work", NEEDS)


def shard(size: int, *, aged: int = 1000, held: int = 0) -> ShardHistory:
    """Return a history with 1 MiB at each revision from 1 to `size`."""
    return ShardHistory([HistoryPart(revision, MiB) for revision in range(1, size + 1)], aged, held)


def chosen(free: int, *shards: ShardHistory, work: str = "") -> dict[int, tuple[int, bool]]:
    """Return the revision through which each shard yields to one work or all requests, and whether it passes a hold."""
    discards = []
    for need in [NEEDS[work]] if work else REQUESTS.values():
        discards += choose_discards(need, dict(enumerate(shards, 1)), free * MiB) or ()
    return {each.group: (each.through, each.overrides_holds) for each in latest_per_shard(discards)}


def test_every_kind_of_work_has_a_row_and_a_description() -> None:
    assert {need.work for need in NEEDS.values()} == set(SHORTAGES) == set(Discard.Work.values())


@every_work
def test_history_yields_only_if_the_work_can_then_proceed(work: str) -> None:
    needed = TABLE[work][0]
    assert chosen(needed - 10, shard(11), work=work) == {1: (10, False)}
    assert chosen(needed - 11, shard(11), work=work) == {}
    assert chosen(needed - 1, work=work) == {}


@every_work
def test_no_more_history_yields_than_the_work_and_its_margins_need(work: str) -> None:
    _, threshold, goal, _ = TABLE[work]
    assert chosen(threshold, shard(500), work=work) == {}
    assert chosen(threshold - 1, shard(500), work=work) == {1: (goal - threshold + 1, False)}


@every_work
def test_a_margin_does_not_cost_a_short_history(work: str) -> None:
    assert chosen(TABLE[work][0] + 5, shard(5), work=work) == {}


@every_work
def test_which_kinds_of_history_yield(work: str) -> None:
    needed, _, _, expected = TABLE[work]
    kinds = {"old": shard(50), "recent": shard(50, aged=0), "held": shard(50, held=5)}
    assert {kind for kind, each in kinds.items() if chosen(needed - 10, each, work=work)} == expected


@pytest.mark.deep
@every_work
def test_a_choice_that_has_been_applied_is_followed_by_no_other(work: str) -> None:
    random = Random(1)
    for _ in range(20):
        free = TABLE[work][0] + random.randrange(-60, 30)
        shards = [shard(random.randrange(80), aged=random.randrange(80), held=random.randrange(40)) for _ in range(3)]
        through = {number: each[0] for number, each in chosen(free, *shards, work=work).items()}

        rest = [each._replace(parts=each.parts[through.get(number, 0) :]) for number, each in enumerate(shards, 1)]
        assert chosen(free + sum(through.values()), *rest, work=work) == {}


@pytest.mark.parametrize("free", [0, 50, 100, 250, 350, 400, 450, 480])
def test_a_disk_that_other_files_have_filled_costs_no_history(free: int) -> None:
    assert chosen(free, shard(5)) == {}


def test_the_shard_with_the_most_history_pays_until_another_has_as_much() -> None:
    assert chosen(479, shard(100), shard(200)) == {2: (81, False)}
    assert chosen(440, shard(100), shard(200)) == {1: (10, False), 2: (110, False)}


def test_a_shard_with_little_history_keeps_it() -> None:
    assert chosen(311, shard(1), shard(10)) == {2: (9, False)}


def test_many_shards_with_little_history_cannot_fill_a_disk_together() -> None:
    assert len(chosen(280, *[shard(1)] * 64)) >= 40


def test_a_quiet_shard_does_not_pay_for_the_recent_history_of_a_busy_one() -> None:
    assert chosen(430, shard(20), shard(200, aged=0)) == {}
    assert chosen(420, shard(20), shard(200, aged=0)) == {2: (44, False)}


def test_held_history_goes_last_even_if_its_shard_has_the_most() -> None:
    assert chosen(420, shard(20, aged=0), shard(500, held=1)) == {1: (19, False)}
    assert chosen(400, shard(11, aged=0), shard(500, held=1)) == {1: (10, False), 2: (54, True)}
