"""The callers that are waiting for the jobs of one queue, and the task that serves them in rounds."""

import asyncio
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Final

from ostraka._aio.queue.claims import Claim, Claimant
from ostraka._aio.store import Store
from ostraka._core.leases.lease import RETRY_PAUSE_S
from ostraka._core.state.base import core_of
from ostraka._protocol.queue_keys import Keys
from ostraka.errors import Compacted, OstrakaError, Retryable

LAST_ATTEMPT_S: Final = 1.0
"""The time by which a `take` may exceed its timeout, in order to find out whether the queue is empty."""
JOBS_PER_ROUND_MAX: Final = 256
SUSPECT_CHECK_S: Final = 0.5
"""The time between two reads of the queue while a taker skips suspects (`Policy.is_suspect`).

The taker may start to accept them at any time, and no change of the queue would announce that.
"""


@dataclass(eq=False, slots=True)
class Taker:
    """A request for jobs that has no result yet."""

    claimant: Claimant
    group: Hashable
    """The takers of one group are interchangeable: any of them accepts a job that was claimed for another."""
    skips_suspects: Callable[[], bool]
    """Returns whether the taker currently rejects suspects, because its worker is already running one."""
    count: int = 1
    """The number of jobs that the taker accepts, unless it has had to wait."""
    on_claim: Callable[[], object] = lambda: None
    """Called just before jobs are claimed for the taker. A write that it starts is batched with those claims.

    It is also called when there is probably no job to claim, and can be called repeatedly.
    """
    waits_before: int = 0
    """How often its line had waited for a job when the taker arrived."""
    result: asyncio.Future[list[Claim] | Exception] = field(default_factory=asyncio.Future)


class Line(ABC):
    """Serves the takers in the order of their arrival. Its task runs only while a taker is waiting."""

    def __init__(self, client: Store, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._leasing = core_of(client).leasing
        self._watching = core_of(client).watching
        self._takers = OrderedDict[Taker, None]()
        self._overdue: dict[Taker, None] = {}
        """The takers whose timeout has ended. They leave as soon as a read finds no job for them."""
        self._task: asyncio.Task[None] | None = None
        self._failure: Retryable | None = None
        """The error of the latest round, if it failed."""

    def __len__(self) -> int:
        return len(self._takers)

    async def wait(self, taker: Taker, seconds: float) -> list[Claim]:
        """Return claims on the oldest available jobs, or an empty list if there is none within `seconds`."""
        leasing = self._leasing
        leasing.check_open()
        leasing.caller.bind_loop()
        self._takers[taker] = None
        if self._task is None or self._task.done():
            self._task = self._watching.background.start(self._run())

        try:
            if seconds:
                await leasing.caller.pause(leasing.clock.now() + seconds, taker.result)

            # Only a read can show that the queue is empty, so the taker stays for one more round.
            if not taker.result.done():
                await self._wait_for_last_round(taker, has_waited=bool(seconds))
        except BaseException:
            # The caller was interrupted, so the jobs that it has just received must be returned.
            claims = taker.result.result() if taker.result.done() else None
            if isinstance(claims, list):
                self._discard(claims)
            raise
        finally:
            if not taker.result.done():
                self._remove(taker)
                if not self._takers:
                    await self._stop_waiting()

        leasing.check_open()
        return self._result_of(taker)

    async def _wait_for_last_round(self, taker: Taker, *, has_waited: bool) -> None:
        """Make the line read the queue now for a taker whose timeout has ended, and wait for the result."""
        self._overdue[taker] = None
        await self._stop_waiting()

        # For a call with a timeout of 0, this is the only read, so it gets as much time as any other request.
        leasing = self._leasing
        grace_s = min(LAST_ATTEMPT_S, leasing.timeout) if has_waited else leasing.timeout
        await leasing.caller.pause(leasing.clock.now() + grace_s, taker.result)

    def _result_of(self, taker: Taker) -> list[Claim]:
        """Return the claims of a taker that has left the line, or raise the reason why it was not served."""
        if not taker.result.done():
            if self._failure:
                raise self._failure.again()
            raise self._watching.caller.timed_out(f"{self._keys} did not respond in time")

        result = taker.result.result()
        if isinstance(result, Exception):
            raise result
        return result

    @abstractmethod
    async def _round(self) -> None:
        """Serve some takers, or wait until that may be possible."""

    @abstractmethod
    async def _stop_waiting(self) -> None:
        """End the round if it is waiting for a job. This never suspends."""

    @abstractmethod
    def _discard(self, claims: Iterable[Claim]) -> None:
        """Start to return jobs that no taker has received."""

    def _on_empty(self) -> None:  # noqa: B027
        """Clean up, because the last taker has left."""

    def _remove(self, taker: Taker) -> None:
        del self._takers[taker]
        self._overdue.pop(taker, None)

    def _finish(self, taker: Taker, result: list[Claim] | Exception) -> None:
        """Give a taker its result, unless it has left."""
        if taker in self._takers:
            self._remove(taker)
            taker.result.set_result(result.again() if isinstance(result, OstrakaError) else result)

    async def _run(self) -> None:
        while self._takers:
            try:
                self._leasing.check_open()
                await self._round()
            except Compacted:  # The next round reads the current state.
                pass
            except Retryable as error:
                self._failure = error.again()
                await self._leasing.caller.pause(self._leasing.clock.now() + RETRY_PAUSE_S)
            except Exception as error:  # Even a bug must reach the callers, or they would wait forever.
                for taker in list(self._takers):
                    self._finish(taker, error)
        self._on_empty()
