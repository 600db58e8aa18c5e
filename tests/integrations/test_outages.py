"""The circuit breaker of a global rate limiter does not pass an outage from one test to the next."""

import pytest

from ostraka import Retryable
from ostraka._shared import isolation
from ostraka.integrations._outages import FAILURES_MAX, Breaker


def never_ending(probe):
    probe.close()
    return lambda: True


def fail_once(breaker):
    """Return whether the breaker let a failing call through."""
    calls = []
    with pytest.raises(Retryable), breaker.guard("key"):
        calls.append(True)
        raise Retryable("no leader")
    return bool(calls)


@pytest.mark.parametrize("failures", range(1, FAILURES_MAX + 1))
def test_the_failures_of_a_test_are_undone(failures, monkeypatch):
    changes = []
    monkeypatch.setattr(isolation, "recordings", [changes])
    breaker = Breaker(None, never_ending)
    for _ in range(failures):
        fail_once(breaker)

    for change in reversed(changes):
        change.undo(change.owner())
    assert [fail_once(breaker) for _ in range(FAILURES_MAX + 1)] == [True] * FAILURES_MAX + [False]
