"""Schedules of request start times. An open loop fixes them in advance; in a closed loop they follow responses."""

from collections.abc import Iterator
from random import Random

from ostraka._util.clock import Clock


def back_to_back(clock: Clock) -> Iterator[float]:
    """Yield the schedule of a closed loop, in which a request is due as soon as a caller is free."""
    while True:
        yield clock.now()


def fixed(rate_per_s: float, begin: float, random: Random) -> Iterator[float]:
    """Yield evenly spaced times from `begin`. The first has a random offset, so that processes interleave."""
    gap = 1 / rate_per_s
    due = begin + random.random() * gap
    while True:
        yield due
        due += gap


def poisson(rate_per_s: float, begin: float, random: Random) -> Iterator[float]:
    """Yield times with exponentially distributed gaps, which include bursts, as many independent callers do."""
    due = begin
    while True:
        due += random.expovariate(rate_per_s)
        yield due
