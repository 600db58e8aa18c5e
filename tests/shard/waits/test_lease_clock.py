"""A group's time continues from the machine's time on the leader's clock, and is proposed while leases need it."""

from math import inf

import pytest

from ostraka_server.shard.waits.lease_clock import LeaseClock
from ostraka_server.values import Ballot


def test_time_continues_from_the_machines_time() -> None:
    time = LeaseClock(tick_s=2.0)
    assert not time.is_running and time.ms(5.0) == 0
    time.start(Ballot(1, 1, 1), 1_000, now=5.0)
    assert time.is_running
    assert [time.ms(at) for at in (5.0, 5.25, 7.5)] == [1_000, 1_250, 3_500]
    assert time.stamp(7.5) == 3_500
    time.stop()
    assert not time.is_running and time.stamp(8.0) == 0


@pytest.mark.parametrize(
    ("expiry_ms", "due_at"),
    [(None, inf), (60_000, 8.0), (3_500, 7.5), (2_000, 6.0), (500, 6.0)],
    ids=["no lease", "a tick later", "when the first lease expires", "immediately", "not before the last stamp"],
)
def test_stamp_is_due_each_tick_while_there_are_leases_and_when_one_expires(
    expiry_ms: int | None, due_at: float
) -> None:
    time = LeaseClock(tick_s=2.0)
    assert time.due_at(expiry_ms) == inf, "the clock is not running"
    time.start(Ballot(1, 1, 1), 1_000, now=5.0)
    time.stamp(6.0)
    assert time.due_at(expiry_ms) == pytest.approx(due_at)


def test_a_lease_has_expired_at_the_time_that_is_due_despite_rounding() -> None:
    clock = LeaseClock(tick_s=10.0)
    clock.start(Ballot(1, 1, 1), 1_000, now=5.1)
    assert [expiry for expiry in range(1_001, 3_000) if clock.ms(clock.due_at(expiry)) != expiry] == []
