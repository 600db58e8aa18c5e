"""Transactions for programs without asyncio: the twin of `ostraka.transactions`, which says how they work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

from ostraka import transactions
from ostraka._loop_thread import Portal
from ostraka.txn import Compare
from ostraka.values import KeyValue

if TYPE_CHECKING:
    from ostraka._codec import Fence, Leased

Bytes = bytes | str
Result = TypeVar("Result")


class Transaction:
    """Made by `Client.transaction`, or given to the function that `Client.transact` runs.

        with client.transaction() as tx:
            found = tx.get("counter")
            tx.put("counter", str(int(found.value) + 1))

    Leaving the block commits; `Aborted` is raised if somebody has changed what was read. An exception within it drops
    all writes. What is read may be of different moments until the commit finds that all of it holds at once."""

    def __init__(self, portal: Portal, inner: transactions.Transaction) -> None:
        """Use `Client.transaction`."""
        self._portal = portal
        self._inner = inner

    @property
    def revision(self) -> int:
        """Of the commit; 0 before it, and where there was nothing to do."""
        return self._inner.revision

    def get(self, key: Bytes) -> KeyValue | None:
        """The key as the transaction sees it, with what it has put itself; None if it does not exist."""
        return self._portal.run(self._inner.get(key))

    def range(
        self, start: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None
    ) -> list[KeyValue]:
        """The keys of [start, end) or with a prefix, in order, as the transaction sees them. Others may then neither
        change nor delete one of them, nor create another, until the commit."""
        return self._portal.run(self._inner.range(start, end, prefix=prefix))

    def put(self, key: Bytes, value: Bytes, *, lease: Leased | int | None = None) -> None:
        """Set the key, if the transaction commits."""
        self._inner.put(key, value, lease=lease)

    def delete(self, key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> None:
        """Delete one key, the keys of [key, end), or all keys with a prefix, if the transaction commits."""
        self._inner.delete(key, end, prefix=prefix)

    def require(self, *compares: Compare) -> None:
        """Have these hold when it commits, too: `tx.require(held(lock))`."""
        self._inner.require(*compares)

    def commit(self) -> bool:
        """Do all writes at once. False, and nothing is done, if what was read does not hold any more. Raises Aborted if
        that does, and what it requires does not. A second call only tells what came of the first."""
        return self._portal.run(self._inner.commit())

    def holds(self) -> bool:
        """Whether all that was read is so at one moment."""
        return self._portal.run(self._inner.holds())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._portal.run(self._inner.__aexit__(kind, error, trace))


def transact(
    portal: Portal,
    repeating: transactions.Repeating,
    function: Callable[[Transaction], Result],
    fence: Fence | Iterable[Fence] | None,
    timeout: float,
) -> Result:
    """As `Repeating.run`, in the calling thread."""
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
                    raise TypeError("the function of a transaction is no `async def` here; ostraka.aio takes such")
                if transaction.commit():
                    return result
            portal.run(tries.pause())
    finally:
        portal.run(tries.end())
