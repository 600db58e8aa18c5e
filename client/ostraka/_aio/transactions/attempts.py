"""Runs a transaction function again after each conflict. `transaction.py` explains how one run works."""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from ostraka._aio.enclosing import TransactionState
from ostraka._aio.queue import ack_requests
from ostraka._aio.transactional import bound_arguments, check_not_generator, is_interruption
from ostraka._aio.transactions.transaction import Transaction, TransactionClient
from ostraka._core.calls.retry_queue import RetryQueue
from ostraka._protocol.codec import FenceOption, reusable_fence
from ostraka._util.clock import Clock

QUEUE_WAIT_S: Final = 0.5
"""The maximum time for which a conflicting transaction waits for the retries of the client's other transactions."""


class Attempts:
    """Runs a transaction function repeatedly until its transaction commits. Each run is one attempt.

    `run` shows the order of the steps. They are separate methods because the blocking client has its own loop, which
    calls the function, `transaction` and `finish` on the caller's thread, and `pause` and `end` on the event loop.
    """

    def __init__(
        self, client: TransactionClient, queue: RetryQueue, clock: Clock, fence: FenceOption, timeout: float
    ) -> None:
        self._client = client
        self._queue = queue
        self._clock = clock
        self._fence = reusable_fence(fence)
        self._deadline = clock.now() + timeout
        self._reservation = client._reservation(timeout)
        self.has_queued = False
        """Whether a retry has used the client's `RetryQueue`, so that `end` must be called."""
        self._is_at_head = False  # Whether this transaction has its turn in that queue, so that the others wait.
        self._current: Transaction | None = None

    async def run[Result](self, function: Callable[[Transaction], Awaitable[Result]]) -> Result:
        """Run `function` until its transaction commits, and return its result. See `Client.transact`."""
        check_not_generator(function)
        try:
            while True:
                transaction = self.transaction()
                if isinstance(function, partial):
                    transaction._hold_jobs_among(bound_arguments(function))
                try:
                    result = await _awaitable(function(transaction))
                except BaseException as error:
                    # Outdated reads may have caused the exception, so it is raised only after their validation.
                    if is_interruption(error) or not await transaction._must_retry(error):
                        raise
                else:
                    if await transaction._try_commit():
                        return result
                await self.pause()
        finally:
            self.finish()
            await self.end()

    def transaction(self) -> Transaction:
        """Return the transaction for the next run of a transaction function, active in the calling thread or task."""
        previous = self._current
        self._seal()

        self._current = Transaction(self._client, self._fence, self._remaining_s, self._reservation)
        if previous is None:
            # Only the first run skips the quorum round, so that a replaced leader cannot fail the later runs too.
            self._current._reads.allow_unconfirmed()
        else:
            self._current._continue_from(previous)
        self._current._enter()
        return self._current

    def finish(self) -> None:
        """End the last attempt, and release its keys. Any thread may call this."""
        last = self._current
        self._seal()
        self._reservation.release()
        if last is not None and last._state is not TransactionState.COMMITTED:
            last._acks.abandon()

    def _seal(self) -> None:
        """Reject further reads in the current attempt's transaction, because the transaction function has returned."""
        if self._current is not None:
            self._current._seal()
            self._current = None

    def _remaining_s(self) -> float:
        """Return the seconds left until the transaction's deadline.

        Raises Aborted if there are none, because a late commit would have an unknown outcome.
        """
        remaining_s = self._deadline - self._clock.now()
        if remaining_s > 0:
            return remaining_s
        raise self._reservation.out_of_time()

    async def pause(self) -> None:
        """Wait for the transaction's turn to run again. Raises Aborted if the timeout has expired."""
        assert self._current is not None, "a run must precede a pause"
        acks = self._current._acks
        if acks.jobs:  # The conflict may have been found without a commit, which would have checked the claims.
            await ack_requests.check_not_lost(self._current._store, acks.jobs)
        await acks.return_taken_jobs()

        reservation = self._reservation
        reservation.conflicts += 1
        if self._current._is_lone_unconfirmed_read():  # The same read cannot conflict once it is confirmed.
            return
        # If there are values for the next run, the commit has already waited for its turn.
        if reservation.is_supported and self._current._next_run_values is None:
            await self._current._reserve_again(self._deadline, was_rejected=False)

        if reservation.is_supported:  # This is checked again, because that request can disable the reservation.
            return

        # Without reservations, at least the transactions of this client take turns.
        self.has_queued = True
        if self._is_at_head:
            await self._queue.back_off(reservation.conflicts, self._remaining_s())
        else:
            self._is_at_head = await self._queue.enter(min(self._deadline, self._clock.now() + QUEUE_WAIT_S))
        self._remaining_s()  # This raises Aborted if the wait has used up the time.

    async def end(self) -> None:
        """Let the client's other conflicting transactions retry, after this transaction's last attempt to commit."""
        if self._is_at_head:
            self._is_at_head = False
            self._queue.leave()


def _awaitable[Result](result: Awaitable[Result]) -> Awaitable[Result]:
    if not inspect.isawaitable(result):
        raise TypeError("ostraka.aio.Client needs an `async def` transaction function; use ostraka.Client for others")
    return result
