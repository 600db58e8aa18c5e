"""Waiting on the injected clock: time limits, polling and retries. The SDK and the server share them.

- `within` cancels an awaitable at a deadline, as `ostraka._util.clock.interruptible` cancels a block.
- `until` polls a condition.
- `Backoff` is a retry policy, and `Retry` applies one to the attempts of one operation.

Deadlines are times of the given clock. Jitter comes only from the given random source, so simulations are repeatable.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from ostraka._util.clock import Clock, interruptible

if TYPE_CHECKING:
    from random import Random

    from ostraka.v1.exchange_pb2 import Reply


async def within(clock: Clock, deadline: float, work: Awaitable[object]) -> bool:
    """Await `work`, and cancel it if the deadline passes first. Return whether it finished."""
    async with interruptible(clock, deadline):
        await work
        return True
    return False


async def until(
    clock: Clock, condition: Callable[[], bool | Awaitable[bool]], deadline: float = inf, *, poll_s: float
) -> bool:
    """Check `condition` now, every `poll_s` seconds and at the deadline. Return whether it became true.

    The condition may be a coroutine function. The deadline does not cancel a check that is in progress.
    """
    while True:
        result = condition()
        is_met = await result if isinstance(result, Awaitable) else result
        if is_met:
            return True

        left_s = deadline - clock.now()
        if left_s <= 0:
            return False
        await clock.sleep(min(poll_s, left_s))


class Backoff(NamedTuple):
    """A retry policy: pauses that start at `first_s` and double up to `max_s`. `Backoff(0.05)` is a constant pause."""

    first_s: float
    max_s: float = 0.0
    jitter: float = 0.5
    """The fraction by which a pause varies in either direction. It separates callers that failed together."""

    def pause_s(self, failures: int, rng: Random | None = None, retry_after_ms: int = 0) -> float:
        """Return the pause after `failures` consecutive failures, counted from 1. There is no jitter without `rng`.

        The pause is never shorter than `retry_after_ms`, which is the delay that a server has asked for.
        """
        doublings = min(failures - 1, 100)  # 2.0**1024 overflows.
        own_s = min(self.first_s * 2.0**doublings, max(self.first_s, self.max_s))
        least_s = retry_after_ms / 1000
        if rng is None:
            return max(own_s, least_s)

        shortest_s = max(own_s * (1 - self.jitter), least_s)
        longest_s = max(own_s, least_s) * (1 + self.jitter)
        return rng.uniform(shortest_s, longest_s)


class Retry:
    """Paces the attempts of one operation.

    Retries end at `deadline`, or `limit_s` seconds after the first failure. The caller decides what is transient::

        retry = Retry(clock, Backoff(0.05, 1.0), deadline, rng=rng)
        while True:
            try:
                return await step()
            except Retryable as error:
                if not await retry.pause(error.detail.retry_after_ms):
                    raise

    `repeat` is that loop for a request whose errors are replies.
    """

    def __init__(
        self, clock: Clock, backoff: Backoff, deadline: float = inf, *, limit_s: float = inf, rng: Random | None = None
    ) -> None:
        self._clock = clock
        self._backoff = backoff
        self._rng = rng
        self._deadline = deadline
        self._limit_s = limit_s
        self._failing_since: float | None = None
        self.failures = 0
        """The number of calls of `pause` since the last `reset`."""

    async def pause(self, retry_after_ms: int = 0) -> bool:
        """Record a failure, and wait for the next attempt. Return False immediately if that would be too late."""
        now = self._clock.now()
        self.failures += 1
        if self._failing_since is None:
            self._failing_since = now
        pause_s = self._backoff.pause_s(self.failures, self._rng, retry_after_ms)
        if now + pause_s >= min(self._deadline, self._failing_since + self._limit_s):
            return False
        await self._clock.sleep(pause_s)
        return True

    def reset(self) -> None:
        """Record a success, after which the backoff and `limit_s` start again."""
        self.failures = 0
        self._failing_since = None

    async def repeat(self, send: Callable[[], Awaitable[Reply]], is_retryable: Callable[[Reply], bool]) -> Reply:
        """Send a request until it succeeds, its error is not retryable, or time runs out. Return the last reply."""
        while True:
            reply = await send()
            may_retry = reply.HasField("error") and is_retryable(reply)
            if not may_retry or not await self.pause(reply.error.detail.retry_after_ms):
                return reply
