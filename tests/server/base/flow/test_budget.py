"""A flood of calls gets only a share of each event loop iteration, which leaves time for the rest of the node."""

import asyncio
from functools import partial
from unittest.mock import patch

from ostraka._util.clock import next_turn
from ostraka_server.base.flow.budget import IterationBudget


class Flood:
    """Streams that always have a frame of `calls` calls ready. `taken` lists the admitted streams of each iteration."""

    def __init__(self, intake: IterationBudget, streams: int, calls: int) -> None:
        self.taken: list[list[int]] = [[]]
        self._intake = intake
        self._calls = calls
        self.tasks = [asyncio.create_task(self._send(stream)) for stream in range(streams)]

    async def _send(self, stream: int) -> None:
        while True:
            await self._intake.enter(self._calls)
            self.taken[-1].append(stream)

    async def run(self, iterations: int) -> None:
        """Run the flood for this number of event loop iterations."""
        for _ in range(iterations):
            await next_turn()
            self.taken.append([])
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


def flood(*, streams: int, calls: int, iterations: int) -> list[list[int]]:
    async def measure() -> list[list[int]]:
        flood = Flood(IterationBudget(100), streams, calls)
        await flood.run(iterations)
        return flood.taken

    return asyncio.run(measure())


def test_iteration_admits_no_more_than_its_share() -> None:
    taken = flood(streams=50, calls=10, iterations=40)
    assert max(map(len, taken)) == 10
    assert sum(map(len, taken)) >= 10 * 40 / 2, "at least every second iteration admits its full share"


def test_frame_larger_than_the_share_gets_its_own_iteration() -> None:
    assert {len(iteration) for iteration in flood(streams=5, calls=500, iterations=40)} == {0, 1}


def test_streams_are_admitted_in_round_robin_order() -> None:
    order = [stream for iteration in flood(streams=7, calls=100, iterations=60) for stream in iteration]
    assert order[1:15] == [*range(7), *range(7)]


def test_cancelled_waiter_does_not_block_others() -> None:
    async def check() -> None:
        intake = IterationBudget(1)
        await intake.enter(1)
        first, second = asyncio.create_task(intake.enter(1)), asyncio.create_task(intake.enter(1))
        await next_turn()
        first.cancel()
        await second

    asyncio.run(check())


def test_callbacks_beyond_the_allowance_run_in_order_in_later_iterations() -> None:
    async def check() -> None:
        intake, done = IterationBudget(2), list[int]()
        for number in range(5):
            intake.run(partial(done.append, number))
        for count in (2, 4, 5):
            assert done == list(range(count))
            await next_turn()

    asyncio.run(check())


def test_a_call_within_the_allowance_schedules_no_callback() -> None:
    async def check() -> None:
        intake = IterationBudget(2)
        with patch.object(asyncio.get_running_loop(), "call_soon") as call_soon:
            await intake.enter(1)
        call_soon.assert_not_called()

    asyncio.run(check())
