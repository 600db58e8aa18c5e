"""Runs the long computations of reports without blocking the event loop."""

from __future__ import annotations

from typing import TypeVar

from ostraka._util.clock import next_turn
from ostraka_server.machine.mvcc.stepwise import Steps

T = TypeVar("T")


async def run_steps(steps: Steps[T]) -> T:
    """Run one step in each iteration of the event loop, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result
        await next_turn()
