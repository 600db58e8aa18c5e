"""Tracks the transactions whose function or `with` block the current thread or task is running."""

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, Protocol

from ostraka._core.scopes import transactions as _enclosing
from ostraka._protocol.values import TxnResult
from ostraka.txn import Operation


class TransactionState(Enum):
    """The progress of a transaction's commit."""

    OPEN = auto()
    COMMITTED = auto()

    ABORTED = auto()
    """Nothing was written, because something that was read has changed, or because the transaction was discarded."""

    COMMIT_FAILED = auto()
    """The commit has raised an exception, which says whether it was applied. It is also the state during the commit."""


class RunningAcks[Job](Protocol):
    """The acknowledgements of an enclosing transaction. The queue's `Acks` implements and documents these members."""

    def accepts(self, job: Job) -> bool: ...
    def add(self, job: Job, operations: Sequence[Operation[Any]]) -> TxnResult: ...
    def keep(self, job: Job) -> None: ...
    def is_kept(self, job: Job) -> bool: ...


class Transaction(Protocol):
    """The state of `ostraka._aio.transactions.transaction.Transaction` that this module reads."""

    _is_active: bool
    _owns_reservation: bool
    _state: TransactionState

    @property
    def _client(self) -> object: ...
    @property
    def _acks(self) -> RunningAcks[Any]: ...

    async def _validate_reads(self) -> None: ...


# The transactions that are no longer active are removed from the context lazily, because a block can be left in another
# context than the one in which it was entered.


def enter(transaction: Transaction) -> None:
    """Record that this thread or task runs a transaction. Raises RuntimeError if it would be nested."""
    others = [other for other in _open() if other is not transaction]
    if any(other._client is transaction._client for other in others):
        raise RuntimeError(
            "transactions cannot be nested, because the inner one would commit even if the outer one fails: "
            "pass the outer transaction to the inner function, as in `inner(tx, ...)`, "
            "or use typed.within(tx)"
        )
    _enclosing.set(tuple(map(weakref.ref, (*others, transaction))))


def check_outside(client: object, call: str) -> None:
    """Raise RuntimeError if a call that writes, or reads current keys, would bypass its client's open transaction."""
    if _enclosing.get() and any(other._client is client for other in _open()):
        raise RuntimeError(
            f"{call}() was called on the client inside its own transaction, and would not be part of it: use the "
            "methods of the transaction, such as tx.get, tx.put, tx.enqueue or typed.within(tx). For a call that is "
            "meant to be independent, and to be repeated with each retry, use `with tx.outside():`"
        )


def is_inside(transaction: weakref.ref[Any]) -> bool:
    """Return whether this thread or task has entered a transaction, or has inherited it."""
    return transaction in _enclosing.get()


def _open() -> list[Transaction]:
    """Return each enclosing transaction whose commit has not begun, of any client."""
    return [transaction for transaction in _active() if transaction._state is TransactionState.OPEN]


def open_acks() -> list[RunningAcks[Any]]:
    """Return the acknowledgements of each enclosing transaction whose commit has not begun."""
    return [transaction._acks for transaction in _open()]


def running_acks() -> list[RunningAcks[Any]]:
    """Return the acknowledgements of each enclosing transaction that has not committed."""
    if not _enclosing.get():
        return []
    return [transaction._acks for transaction in _active() if transaction._state is not TransactionState.COMMITTED]


def running_functions() -> list[Transaction]:
    """Return the transaction of each enclosing transaction function, of any client."""
    # The transaction of a `with` block owns its reservation, whereas the runs of a function share one.
    return [transaction for transaction in _active() if not transaction._owns_reservation]


async def validate_reads(job: object) -> None:
    """Validate the reads of each enclosing function, before a job is ended. If that raises, the run keeps the job.

    Raises Aborted if they are outdated. The transaction function then runs again.
    """
    for transaction in running_functions():
        try:
            await transaction._validate_reads()
        except Exception:
            transaction._acks.keep(job)
            raise


def is_kept(job: object) -> bool:
    """Return whether `validate_reads` has failed for a job in the current run of an enclosing function."""
    return any(transaction._acks.is_kept(job) for transaction in running_functions())


@contextmanager
def outside_transactions(only: Transaction | None = None) -> Iterator[None]:
    """Hide one or all enclosing transactions from a `with` block, and from the tasks that it starts."""
    before = _enclosing.get()
    _enclosing.set(() if only is None else tuple(other for other in before if other() is not only))
    try:
        yield
    finally:
        if before:
            _enclosing.set(before)


def _active() -> Iterator[Transaction]:
    for reference in _enclosing.get():
        transaction = reference()
        if transaction is not None and transaction._is_active:
            yield transaction
