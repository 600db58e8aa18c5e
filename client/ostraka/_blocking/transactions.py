"""Transactions for the synchronous client. `ostraka._aio.transactions.transaction` explains how they work."""

import inspect
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import Any, Self

from ostraka._aio.queue.given_jobs import jobs_among
from ostraka._aio.queue.typed_jobs import BaseTypedJob
from ostraka._aio.transactional import bound_arguments, check_not_generator, is_interruption
from ostraka._aio.transactions.attempts import Attempts
from ostraka._blocking.generated.transactions import TransactionMethods
from ostraka._blocking.loop.portal import Portal
from ostraka._blocking.queue import Job
from ostraka._core.calls.bulk import listed_keys
from ostraka._protocol.codec import Bytes
from ostraka._protocol.values import KeyValue
from ostraka._util.public import public

__all__ = ["Transaction"]


@public("ostraka")
class Transaction(TransactionMethods):
    """A transaction that records its reads, buffers its writes, and commits them atomically.

    Get one from `Client.transaction`, or as the argument of a function that `Client.transact` runs.

    Example:
        with client.transaction() as tx:
            found = tx.get("counter")
            tx.put("counter", str(int(found.value) + 1))

    Leaving the `with` block commits, and raises `Aborted` if anything that was read has changed. An exception in the
    block discards all writes. Reads can come from different points in time until the commit has validated them.
    """

    def __repr__(self) -> str:
        return f"<ostraka.Transaction {self._inner._describe()}>"

    @property
    def revision(self) -> int:
        """The revision that the transaction's commit created. It is 0 before the commit, and if nothing was written."""
        return self._inner.revision

    def get_many(self, keys: Iterable[Bytes], *, for_update: bool = False) -> list[KeyValue | None]:
        """Read several keys in one round trip, taking the transaction's own writes into account.

        Args:
            keys: The keys, which may repeat and may be in any shards.
            for_update: Reserve all keys first, as in `get`. Their order does not matter.

        Returns:
            One result for each key, in the order of `keys`. It is None if the key does not exist.

        Raises:
            Aborted: The keys did not become free within the timeout.
            OstrakaError: A read failed, as in `Client.get`.
            RuntimeError: The transaction function has already returned.

        Example:
            ann, zoe = tx.get_many(["accounts/ann", "accounts/zoe"], for_update=True)
        """
        # The iterable runs on this thread, because it may block or call the client.
        listed = listed_keys(keys)
        return self._call(lambda inner: inner.get_many(listed, for_update=for_update))

    def ack(self, job: Job | BaseTypedJob[Any, Job]) -> None:
        """Acknowledge a job if and when the transaction commits, so that its writes take effect exactly once.

        If the job's claim has ended, the commit writes nothing and raises `JobLost`, which is not retried. If the
        transaction fails after this call, `Queue.run` and the job's `with` block release the job.

        Args:
            job: A job of a plain or typed queue in the same cluster.

        Raises:
            JobLost: `Queue.run` has already released the job, for example at its time limit.
            RuntimeError: The transaction has ended, or the job was already acknowledged or released.

        Example:
            with queue.take() as job, client.transaction() as tx:
                tx.increment("account", int(job.text))
                tx.ack(job)
        """
        plain = getattr(job, "raw", job)
        if not isinstance(plain, Job):
            raise TypeError(
                f"job must come from a queue of ostraka.Client, not of the asyncio client; got {job!r:.100}"
            )
        self._inner.ack(plain._inner)

    def _ack_at_commit(self, job: Job | BaseTypedJob[Any, Job]) -> None:
        self._inner._ack_at_commit((job if isinstance(job, Job) else job.raw)._inner)

    def _savepoint(self) -> AbstractContextManager[None]:
        return self._inner._savepoint()

    def _hold_jobs_among(self, arguments: Iterable[object]) -> None:
        self._inner._hold_jobs_among(job._inner for job in jobs_among(arguments, Job))

    def __enter__(self) -> Self:
        self._inner._enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._inner._is_active = False  # The call below may never run, if it is interrupted or the client is closed.
        if kind is None:
            self._portal.run(self._inner.__aexit__(kind, error, trace), is_short=True)
        else:  # Discarding needs no call, whose failure would replace the block's exception.
            self._inner._discard()


def transact[Result](portal: Portal, attempts: Attempts, function: Callable[[Transaction], Result]) -> Result:
    """Run `function` in the calling thread until its transaction commits, retrying after conflicts."""
    check_not_generator(function)
    try:
        while True:
            transaction = Transaction(portal, attempts.transaction())
            if isinstance(function, partial):
                transaction._hold_jobs_among(bound_arguments(function))
            try:
                result = function(transaction)
            except BaseException as error:
                # Outdated reads may have caused the exception, so it is raised only after their validation.
                if is_interruption(error) or not portal.run(transaction._inner._must_retry(error), is_short=True):
                    raise
            else:
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("ostraka.Client cannot run an `async def` function: use ostraka.aio.Client")
                if transaction._call(lambda inner: inner._try_commit(), is_short=True):
                    return result
            portal.run(attempts.pause())
    finally:
        attempts.finish()
        if attempts.has_queued:
            portal.run(attempts.end())
