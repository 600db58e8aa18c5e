"""Transactions for the synchronous client. `ostraka.transactions` explains how they work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

from ostraka import transactions
from ostraka._loop_thread import Portal
from ostraka._transactional import check_not_generator
from ostraka.txn import Compare
from ostraka.values import KeyValue

if TYPE_CHECKING:
    from ostraka._codec import Fence, Leased

Bytes = bytes | str
Result = TypeVar("Result")


class Transaction:
    """A transaction that records its reads, buffers its writes, and commits them atomically.

    Get one from `Client.transaction`, or as the argument of a function that `Client.transact` runs.

    Example:
        with client.transaction() as tx:
            found = tx.get("counter")
            tx.put("counter", str(int(found.value) + 1))

    Leaving the block commits, and raises `Aborted` if anything that was read has changed. An exception in the block
    discards all writes. Reads can come from different points in time until the commit has validated them.
    """

    def __init__(self, portal: Portal, inner: transactions.Transaction) -> None:
        """Use `Client.transaction` instead."""
        self._portal = portal
        self._inner = inner

    @property
    def revision(self) -> int:
        """The revision of the commit. It is 0 before the commit, and if there was nothing to write."""
        return self._inner.revision

    def get(self, key: Bytes) -> KeyValue | None:
        """Read a key, taking the transaction's own writes into account.

        Returns:
            The key and its value, or None if the key does not exist.

        Raises:
            OstrakaError: The read failed, as in `Client.get`.
            RuntimeError: The transaction function has already returned.
        """
        return self._portal.run(self._inner.get(key))

    def range(
        self, start: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None
    ) -> list[KeyValue]:
        """Read the keys in [start, end) or with `prefix`, taking the transaction's own writes into account.

        The commit fails if another client creates, changes or deletes a key in the range in the meantime.

        Returns:
            The keys and their values, in key order.

        Raises:
            OstrakaError: The read failed, as in `Client.range`.
            RuntimeError: The transaction function has already returned.
        """
        return self._portal.run(self._inner.range(start, end, prefix=prefix))

    def put(self, key: Bytes, value: Bytes, *, lease: Leased | int | None = None) -> None:
        """Set a key when the transaction commits. With `lease`, the key is deleted when that lease ends.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.put(key, value, lease=lease)

    def delete(self, key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> None:
        """Delete one key, the keys in [key, end), or all keys with `prefix` when the transaction commits.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.delete(key, end, prefix=prefix)

    def require(self, *compares: Compare) -> None:
        """Add compares that must be true at the commit, for example `tx.require(held(lock))`.

        Raises:
            RuntimeError: The transaction has ended.
        """
        self._inner.require(*compares)

    def commit(self) -> bool:
        """Apply all writes atomically. Calling it again repeats the first result.

        Returns:
            True if the transaction committed, or False if something that it read has changed and nothing was written.

        Raises:
            Aborted: A compare that was passed to `require` is false.
            OutcomeUnknown: No response arrived. The transaction was applied completely or not at all.
        """
        return self._portal.run(self._inner.commit())

    def holds(self) -> bool:
        """Return whether all reads so far are consistent with one point in time."""
        return self._portal.run(self._inner.holds())

    def __enter__(self) -> Self:
        self._inner._enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._inner._is_active = False  # The call below may never run, if it is interrupted or the client is closed.
        if kind is None:
            self._portal.run(self._inner.__aexit__(kind, error, trace))
        else:  # Discarding needs no call, whose failure would replace the block's exception.
            self._inner._outcome = self._inner._outcome or False


def transact(
    portal: Portal,
    repeating: transactions.Repeating,
    function: Callable[[Transaction], Result],
    fence: Fence | Iterable[Fence] | None,
    timeout: float,
) -> Result:
    """Run `function` in the calling thread until its transaction commits, like `Repeating.run`."""
    check_not_generator(function)
    tries = repeating.begin(fence, timeout)
    try:
        while True:
            transaction = Transaction(portal, tries.transaction())
            try:
                result = function(transaction)
            except Exception:
                if not portal.run(transaction._inner._was_overtaken()):
                    raise
            else:
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("ostraka.Client cannot run an `async def` function: use ostraka.aio.Client")
                if transaction.commit():
                    return result
            portal.run(tries.pause())
    finally:
        tries.seal()
        portal.run(tries.end())
