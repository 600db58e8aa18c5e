"""The circuit breaker of a global rate limiter does not pass an outage from one test to the next."""

from unittest.mock import Mock

import pytest

from ostraka import Retryable
from ostraka.integrations._outages import FAILURES_MAX, Breaker
from ostraka.testing._objects import undoing_changes


def never_ending(probe):
    probe.close()
    return lambda: True


def fail_once(breaker):
    """Return whether the breaker let a failing call through."""
    call = Mock(side_effect=Retryable("no leader"))
    with pytest.raises(Retryable), breaker.guard("key"):
        call()
    return call.called


@pytest.mark.parametrize("failures", range(1, FAILURES_MAX + 1))
def test_the_failures_of_a_test_are_undone(failures):
    breaker = Breaker(None, never_ending)
    with undoing_changes(endpoints=()):
        for _ in range(failures):
            fail_once(breaker)

    assert [fail_once(breaker) for _ in range(FAILURES_MAX + 1)] == [True] * FAILURES_MAX + [False]
