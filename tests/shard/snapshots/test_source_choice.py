"""When the receiver of a snapshot leaves its source."""

import pytest

from ostraka_server.shard.snapshots.source_choice import (
    CREATION_BYTES_PER_S,
    DELAY_S,
    SILENCE_S,
    TRANSFER_BYTES_PER_S,
    SourceChoice,
    Sources,
)
from tests.shard.script import new_group

REPORTED = Sources(leader=2, with_store=(2, 3), follower=3)
FOREVER_S = 500


def stay(choice, reported=REPORTED, *, bytes_per_s=0, expects_data=True):
    """Return the chosen replica, and the seconds until it is left. It never responds if `bytes_per_s` is None."""
    chosen = choice.choose(reported, prefers_follower=True)
    seconds = 0
    while seconds < FOREVER_S and choice.choose(reported, prefers_follower=True) == chosen:
        if bytes_per_s is not None:
            choice.on_response(chosen, bytes_per_s)
        choice.on_wait(1.0, reported, expects_data=expects_data)
        seconds += 1
    return chosen, seconds


@pytest.fixture
def choice():
    return SourceChoice(new_group().replica)


def test_a_follower_that_never_responds_is_soon_left_for_the_leader(choice):
    assert stay(choice, bytes_per_s=None) == (3, SILENCE_S)
    assert stay(choice)[0] == 2


def test_each_slow_source_doubles_the_time_for_the_next_one(choice):
    assert [stay(choice) for _ in range(3)] == [(3, DELAY_S + 1), (2, 2 * DELAY_S + 1), (3, 4 * DELAY_S + 1)]


def test_a_large_store_gets_more_time(choice):
    assert stay(choice, REPORTED._replace(store_bytes=100 * CREATION_BYTES_PER_S)) == (3, DELAY_S + 101)


def test_a_transfer_may_take_any_time_unless_it_is_very_slow(choice):
    assert stay(choice, bytes_per_s=TRANSFER_BYTES_PER_S) == (3, FOREVER_S)
    assert stay(choice, bytes_per_s=TRANSFER_BYTES_PER_S // 2)[1] <= 2 * DELAY_S


def test_the_wait_for_other_transfers_does_not_count(choice):
    assert stay(choice, expects_data=False) == (3, FOREVER_S)


def test_a_leader_that_has_diverged_is_not_asked(choice):
    assert choice.choose(REPORTED._replace(diverged=[2]), prefers_follower=False) == 3
