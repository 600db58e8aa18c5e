"""The estimators for rates and round trips."""

from math import e
from random import Random

import pytest

from ostraka_server.base.flow.estimates import DecayingRate, WindowedExtreme


@pytest.mark.parametrize("updates", [1, 7, 1000])
def test_a_rate_does_not_depend_on_how_often_it_is_updated(updates):
    rate = DecayingRate(2.0, now=0.0)
    for update in range(1, updates + 1):
        rate.add_accrued(200 / updates, 2.0 * update / updates)
    assert rate.per_s == pytest.approx(100 * (1 - 1 / e))


def test_an_amount_counts_fully_after_a_pause_and_then_decays():
    rate = DecayingRate(2.0, now=0.0)
    rate.add(60, 1000.0)
    rate.add_accrued(40, 1000.0)
    assert rate.per_period == 100
    rate.add(0, 1002.0)
    assert rate.per_period == pytest.approx(100 / e)


@pytest.mark.parametrize("better", [min, max])
def test_an_extreme_is_that_of_the_samples_that_have_not_expired(better):
    samples = Random(1).choices(range(20), k=200)
    extreme = WindowedExtreme(better)
    for now, sample in enumerate(samples):
        extreme.add(sample, now)
        extreme.expire(now - 5)
        assert extreme.value == better(samples[max(0, now - 5) : now + 1])
    extreme.expire(len(samples))
    assert extreme.value is None
