"""The first revision and the token floor of a restored cluster."""

import pytest

from ostraka.backup._restore_start import start_after
from ostraka.backup.model import Cut, Shard
from ostraka_server.rules.machine.lease.locks import token_base_at
from ostraka_server.services.recovery.plan import REVISION_JUMP

NOW_MS = 1_800_000_000_000
DAY_S = 86_400
MARGIN = 1 << 36


def cut(age_s: int, *shards: Shard) -> Cut:
    counts = dict.fromkeys(("keys", "size_bytes", "leases", "changes", "row_hash", "lease_hash", "settings_hash"), 0)
    return Cut(number=1, time_ms=NOW_MS - 1000 * age_s, shards=shards, consistent=True, missing=(), **counts)


def test_the_revision_jumps_with_the_age_of_the_latest_cut() -> None:
    highest = 1 << 50
    cuts = [cut(100, Shard(b"", 5)), cut(10, Shard(b"", 7), Shard(b"m", highest))]
    assert start_after(cuts, NOW_MS).revision == highest + 2_000_000 + MARGIN + 2
    assert start_after(cuts, NOW_MS, 1 << 51).revision == 1 << 51


@pytest.mark.parametrize(("first_days", "second_days"), [(0, 0), (17, 17), (3000, 3000), (1, 30), (30, 1)])
def test_a_restore_starts_above_an_earlier_one_whatever_the_ages_of_the_backups(first_days, second_days) -> None:
    first = start_after([cut(first_days * DAY_S, Shard(b"", 900))], NOW_MS)
    second = start_after([cut(second_days * DAY_S, Shard(b"", 900))], NOW_MS + 1000)
    assert first.revision + 200_000 <= second.revision < 1 << 53
    assert first.token_floor + 1_000_000 <= second.token_floor < 1 << 53


def test_the_revision_exceeds_those_of_a_source_that_was_recovered_right_after_the_backup() -> None:
    assert start_after([cut(0, Shard(b"", 1 << 50))], NOW_MS).revision > (1 << 50) + REVISION_JUMP


def test_the_floor_is_at_least_that_of_a_cluster_that_is_formed_now() -> None:
    assert start_after([cut(10, Shard(b"", 5))], NOW_MS).token_floor == token_base_at(NOW_MS)
    assert start_after([cut(10, Shard(b"", 5, 9000))], NOW_MS).token_floor == (9000 << 44) + token_base_at(NOW_MS)


def test_the_floor_follows_the_cut_and_shard_with_the_highest_possible_token() -> None:
    base = 1 << 52
    cuts = [cut(100, Shard(b"", 50), Shard(b"m", 5, 0, base)), cut(10, Shard(b"", 70), Shard(b"m", 5, 0, base))]
    assert start_after(cuts, NOW_MS).token_floor == base + 50 + 100_000_000 + MARGIN
    assert start_after(cuts, NOW_MS, 1 << 40).token_floor == base + (1 << 40) + MARGIN
