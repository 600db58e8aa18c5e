"""The measurements of a run are accurate and bounded."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from ostraka.errors import NoLeader
from ostraka_cli.verify.timeline import EVENTS_MAX, INTERVALS_MAX, Timeline


@pytest.fixture
def clock():
    clock = SimpleNamespace(time=7.0, now=lambda: clock.time)
    return clock


def test_a_week_fits_into_a_fixed_number_of_intervals_and_events(clock):
    timeline = Timeline(clock)
    for _ in range(7 * 24 * 6):
        clock.time += 600
        with timeline.request("locks"):
            clock.time += 0.02
    assert INTERVALS_MAX / 2 <= len(timeline.intervals) <= INTERVALS_MAX
    assert len(timeline.events) == EVENTS_MAX
    assert sum(each.latencies.total() for each in timeline.intervals) == 7 * 24 * 6
    assert timeline.intervals[1].latency_s(0.5) == pytest.approx(0.02, rel=0.05)


def test_a_pause_lasts_until_a_request_succeeds_in_the_same_shard(clock):
    timeline = Timeline(clock)
    for _ in range(4):
        with suppress(NoLeader), timeline.request("durability", shard=1):
            clock.time += 0.5
            raise NoLeader("no leader")
        with timeline.request("durability", shard=2):
            pass
    with timeline.request("durability", shard=1):
        clock.time += 0.25
    assert timeline.pauses == {"durability": 2.25}
    assert timeline.errors["NoLeader"][0] == 4


def test_checking_and_suspension_are_not_pauses_of_the_cluster(clock):
    timeline = Timeline(clock)
    with timeline.request("locks"):
        clock.time += 0.25
        with timeline.excluded():
            clock.time += 0.5
        clock.time += 30
    assert timeline.pauses == {"locks": 0.25}
    assert [event.text for event in timeline.events] == ["The verifier did not run for 30.0 s."]


def test_a_success_just_before_an_outage_does_not_hide_the_requests_in_flight(clock):
    timeline = Timeline(clock)
    with suppress(NoLeader), timeline.request("locks"):
        with timeline.request("locks"):
            clock.time += 0.25
        clock.time += 0.75
        raise NoLeader("no leader")
    with timeline.request("locks"):
        clock.time += 0.5
    assert timeline.pauses == {"locks": 1.25}
