"""The measuring loop of one load generator process.

1. Latency is counted from a request's scheduled start, not from when a caller became free. A stall therefore shows in
   every request that was scheduled during it, not only in those that were in flight. This avoids coordinated omission.
2. Exactly the requests that are scheduled within the measured time count, however late they complete.
3. A request waits for a free caller for at most its timeout. It is then dropped and counted as a NOT_STARTED error, so
   the backlog is bounded and none of it is hidden.
"""

import asyncio
from collections.abc import Callable, Iterator
from random import Random

from bench import arrivals
from bench.interval import NOT_STARTED, Interval
from bench.requests import Request, Target
from bench.workload import Workload
from ostraka._util.clock import Clock
from ostraka.errors import OstrakaError

INTERVAL_S = 1.0


class Driver:
    """One run of a workload. Its schedule starts when it is constructed."""

    def __init__(
        self, target: Target, workload: Workload, requests: Iterator[Request], random: Random, clock: Clock
    ) -> None:
        """Prepare the run. `random` is used for the arrival times."""
        self._target = target
        self._callers = workload.callers
        self._timeout_s = workload.timeout_s
        self._open_loop = workload.rate_per_s > 0
        self._requests = requests
        self._clock = clock
        begin = clock.now()
        self._start = begin + workload.warm_up_seconds
        self._end = self._start + workload.seconds
        self._schedule = _schedule(workload, begin, random, clock)
        self._interval = Interval()

    async def run(self, emit: Callable[[Interval], object]) -> None:
        """Run until the last response. `emit` receives each measured second, and finally the late responses."""
        async with asyncio.TaskGroup() as tasks:
            reporting = tasks.create_task(self._report(emit))
            async with asyncio.TaskGroup() as callers:
                for _ in range(self._callers):
                    callers.create_task(self._call())
            reporting.cancel()
        emit(self._interval)

    async def _call(self) -> None:
        """Run one caller. All callers take their next start time from the same schedule."""
        for due in self._schedule:
            if due >= self._end:
                return
            if self._open_loop and due > (now := self._clock.now()):
                await self._clock.sleep(due - now)
            request = next(self._requests)
            began = self._clock.now() if self._open_loop else due
            error: str | None = None
            try:
                if began - due < self._timeout_s:
                    await request.perform(self._target)
                else:
                    error = NOT_STARTED
            except OstrakaError as failure:
                error = type(failure).__name__
            if due >= self._start:
                self._count(request, due, began, error)

    def _count(self, request: Request, due: float, began: float, error: str | None) -> None:
        if error is None:
            self._interval.latencies[request.operation].record(self._clock.now() - due)
        else:
            self._interval.errors[request.operation, error] += 1
        if self._open_loop:
            self._interval.lateness.record(began - due)

    async def _report(self, emit: Callable[[Interval], object]) -> None:
        interval_end = self._start
        while True:
            interval_end += INTERVAL_S
            await self._clock.sleep(interval_end - self._clock.now())
            interval, self._interval = self._interval, Interval()
            emit(interval)


def _schedule(workload: Workload, begin: float, random: Random, clock: Clock) -> Iterator[float]:
    if workload.rate_per_s == 0:
        return arrivals.back_to_back(clock)
    generate = arrivals.poisson if workload.arrivals == "poisson" else arrivals.fixed
    return generate(workload.rate_per_s, begin, random)
