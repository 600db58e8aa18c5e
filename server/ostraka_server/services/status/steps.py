"""Runs the long computations of reports without blocking the event loop."""

from ostraka._util.clock import next_turn
from ostraka_server.rules.machine.mvcc.stepwise import Steps


async def run_steps[T](steps: Steps[T]) -> T:
    """Run one step in each iteration of the event loop, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result
        await next_turn()
