"""Samples of a node's calls: each covers only its own interval, and the oldest are discarded."""

import pytest

from ostraka.errors import Status
from ostraka_server.routing.gateway.admission import Tally
from ostraka_server.services.status.call_samples import SAMPLES_MAX, CallSamples
from tests.rigs.clocks import ManualClock


def test_sample_covers_the_interval_since_the_previous_one() -> None:
    tally, clock, cpu = Tally(), ManualClock(), iter((0.0, 1.0, 3.5))
    samples = CallSamples(tally, clock, lambda: next(cpu))
    tally.operations["put", 0] += 99
    tally.operations["get", Status.UNAVAILABLE] += 1
    tally.operations["get", Status.INVALID_ARGUMENT] += 1
    tally.seconds["put"].observe(0.0015, 99)
    tally.seconds["get"].observe(0.15, 1)
    clock.advance(5.0)
    samples.take()
    clock.advance(5.0)
    samples.take()
    first, second = samples
    assert (first.length_ms, first.answered, first.failed) == (5000, 101, 1)
    assert 1 < first.p50_ms < first.p99_ms <= 2
    assert first.cpu == pytest.approx(0.2)
    assert (second.answered, second.failed, second.p99_ms) == (0, 0, 0)
    assert second.cpu == pytest.approx(0.5)


def test_oldest_samples_are_discarded() -> None:
    tally = Tally()
    samples = CallSamples(tally, ManualClock(), float)
    for number in range(SAMPLES_MAX + 3):
        tally.operations["put", 0] += number
        samples.take()
    assert [each.answered for each in samples] == list(range(3, SAMPLES_MAX + 3))


def test_renewals_are_counted_but_their_delay_is_not_a_latency() -> None:
    tally = Tally()
    samples = CallSamples(tally, ManualClock(), float)
    for operation, seconds in ("renew", 0.1), ("put", 0.0015):
        tally.operations[operation, 0] += 1
        tally.seconds[operation].observe(seconds, 1)
    samples.take()
    (sample,) = samples
    assert sample.answered == 2
    assert 1 < sample.p99_ms <= 2
