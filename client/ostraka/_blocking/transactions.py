"""Transactions for the synchronous client. `ostraka.transactions` explains how they work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from datetime import datetime
from types import TracebackType
from typing import Self, SupportsBytes, TypeVar, overload

from ostraka import transactions
from ostraka._blocking.loop_thread import Portal
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka._calls.bulk import key_windows
from ostraka._client.transactional import check_not_generator
from ostraka._codec import Bytes, Duration, Leased
from ostraka._shared.deprecation import deprecated, warns_of_positional_end
from ostraka.txn import Compare
from ostraka.values import KeyValue

__all__ = ["Transaction"]

Result = TypeVar("Result")


@documented_like(transactions.Transaction)
class Transaction(Wrapper[transactions.Transaction]):
    get = blocking_method(transactions.Transaction.get, is_short=True)
    _get_many = blocking_method(transactions.Transaction.get_many)
    range = blocking_method(transactions.Transaction.range)
    commit = blocking_method(transactions.Transaction.commit, is_short=True)
    holds = blocking_method(transactions.Transaction.holds, is_short=True)

    def __repr__(self) -> str:
        return f"<ostraka.Transaction {self._inner._describe()}>"

    @property
    def revision(self) -> int:
        """The revision that the transaction's commit created. It is 0 before the commit, and if nothing was written."""
        return self._inner.revision

    @documented_like(transactions.Transaction.get_many)
    def get_many(self, keys: Iterable[Bytes], *, for_update: bool = False) -> list[KeyValue | None]:
        # The iterable runs on this thread, because it may block or call the client.
        return self._get_many([key for window in key_windows(keys) for key in window], for_update=for_update)

    @documented_like(transactions.Transaction.put)
    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        lease: Leased | int | None = None,
    ) -> None:
        self._inner.put(key, value, ttl=ttl, keep_ttl=keep_ttl, lease=lease)

    @documented_like(transactions.Transaction.increment)
    def increment(self, key: Bytes, by: int = 1, *, ttl: Duration | None = None) -> None:
        self._inner.increment(key, by, ttl=ttl)

    @overload
    def delete(self, key: Bytes | None = None, *, end: Bytes | None = None, prefix: Bytes | None = None) -> None: ...

    @overload
    @deprecated("delete(a, b) deletes the range from a up to b: write end=b, or delete each key separately")
    def delete(self, key: Bytes | None, end: Bytes | None, *, prefix: Bytes | None = None) -> None: ...

    @documented_like(transactions.Transaction.delete)
    @warns_of_positional_end
    def delete(self, key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> None:
        self._inner.delete(key, end=end, prefix=prefix)

    @documented_like(transactions.Transaction.enqueue)
    def enqueue(
        self,
        queue: Bytes | SupportsBytes,
        value: Bytes,
        *,
        delay: Duration | None = None,
        at: datetime | None = None,
        key: Bytes | None = None,
    ) -> None:
        self._inner.enqueue(queue, value, delay=delay, at=at, key=key)

    @documented_like(transactions.Transaction.require)
    def require(self, *compares: Compare) -> None:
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
            except Exception:
                if not portal.run(transaction._inner._has_conflict(), is_short=True):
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
