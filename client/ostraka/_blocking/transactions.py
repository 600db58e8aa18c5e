"""Transactions for the synchronous client. `ostraka.transactions` explains how they work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from datetime import datetime
from types import TracebackType
from typing import Any, Self, SupportsBytes, TypeVar, overload

from ostraka import transactions
from ostraka._blocking.generated.transactions import TransactionMethods
from ostraka._blocking.loop_thread import Portal
from ostraka._blocking.queue import Job
from ostraka._calls.bulk import key_windows
from ostraka._client.transactional import check_not_generator, is_interruption
from ostraka._codec import Bytes, Duration, Leased
from ostraka._shared.deprecation import deprecated, warns_of_positional_end
from ostraka._typed.jobs import BaseTypedJob
from ostraka.txn import Compare
from ostraka.values import KeyValue

__all__ = ["Transaction"]

Result = TypeVar("Result")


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

        Available since 0.5.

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
        listed = [key for window in key_windows(keys) for key in window]
        return self._call(lambda inner: inner.get_many(listed, for_update=for_update))

    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: Leased | int | None = None,
    ) -> None:
        """Set a key when the transaction commits. `ttl`, `keep_ttl` and `lease` work as in `Client.put`.

        `ttl` and `keep_ttl` are available since 0.3.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.put(key, value, ttl=ttl, keep_ttl=keep_ttl, lease=lease)

    def increment(
        self, key: Bytes, by: int = 1, *, min: int | None = None, max: int | None = None, ttl: Duration | None = None
    ) -> None:
        """Add to a counter when the transaction commits. The arguments are those of `Client.increment`.

        This does not read the key, so it does not conflict with other writes. `get` returns the new value, but makes
        the commit depend on the key. The commit can raise `NotACounter`. Available since 0.3.

        If the result would cross `min` or `max` (since 0.7), the commit writes nothing and raises `OutOfBounds`, even
        if the transaction writes the key again. Reading that result raises the same error.

        Raises:
            NotACounter: The transaction itself has put a value that is not an integer, or its increments overflow.
            OutOfBounds: The transaction itself has put or deleted the key, and the result would cross a bound.
            RuntimeError: The transaction has ended.
        """
        self._inner.increment(key, by, min=min, max=max, ttl=ttl)

    @overload
    def delete(self, key: Bytes | None = None, *, end: Bytes | None = None, prefix: Bytes | None = None) -> None: ...

    @overload
    @deprecated("delete(a, b) deletes the range from a up to b: write end=b, or delete each key separately")
    def delete(self, key: Bytes | None, end: Bytes | None, *, prefix: Bytes | None = None) -> None: ...

    @warns_of_positional_end
    def delete(self, key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> None:
        """Delete one key, the keys in [key, end), or all keys with `prefix` when the transaction commits.

        Pass `end` by name; a positional end emits a `FutureWarning`.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.delete(key, end=end, prefix=prefix)

    def enqueue(
        self,
        queue: Bytes | SupportsBytes,
        value: Bytes,
        *,
        delay: Duration | None = None,
        at: datetime | None = None,
        key: Bytes | None = None,
    ) -> None:
        """Add a job to a `Queue`, or to the queue with that name, if and when the transaction commits.

        The options are those of `Queue.put`. This never conflicts with other transactions. Available since 0.4.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.enqueue(queue, value, delay=delay, at=at, key=key)

    def ack(self, job: Job | BaseTypedJob[Any, Job]) -> None:
        """Acknowledge a job if and when the transaction commits, so that its writes take effect exactly once.

        If the job's claim has ended, the commit writes nothing and raises `JobLost`, which is not retried. If the
        transaction fails after this call, `Queue.run` and the job's `with` block release the job. Available since 0.6.

        Args:
            job: A job of a plain or typed queue in the same cluster.

        Raises:
            JobLost: `Queue.run` has already released the job, for example at its time limit.
            RuntimeError: The transaction has ended, or the job was already acknowledged or released.

        Example:
            @client.transactional
            def credit(tx, job):
                account = tx.get("account")
                tx.put("account", str(int(account.value) + int(job.text)))
                tx.ack(job)
        """
        plain = getattr(job, "raw", job)
        if not isinstance(plain, Job):
            raise TypeError(
                f"job must come from a queue of ostraka.Client, not of the asyncio client; got {job!r:.100}"
            )
        self._inner.ack(plain._inner)

    def require(self, *compares: Compare) -> None:
        """Add conditions that must be true for the transaction to commit, for example `tx.require(held(lock))`.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.require(*compares)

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


def transact(portal: Portal, attempts: transactions.Attempts, function: Callable[[Transaction], Result]) -> Result:
    """Run `function` in the calling thread until its transaction commits, retrying after conflicts."""
    check_not_generator(function)
    try:
        while True:
            transaction = Transaction(portal, attempts.transaction())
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
                if transaction.commit():
                    return result
            portal.run(attempts.pause())
    finally:
        attempts.finish()
        if attempts.has_queued:
            portal.run(attempts.end())
