"""Bugs in the validation of a transaction function's reads, which a replaced leader may have served."""

from collections.abc import Callable
from unittest.mock import patch

from ostraka._aio.enclosing import TransactionState
from ostraka._aio.transactions.read_set import ReadSet
from ostraka._aio.transactions.transaction import Transaction
from ostraka._core.calls.batcher import Batcher
from tests.simulation.mutants.mutant import Patches


def single_read_trusted() -> Patches:
    """A function's only read is not validated, as if it had been confirmed."""
    return [patch.object(ReadSet, "_needs_validation", lambda reads: len(reads) > 1)]


def exception_not_validated() -> Patches:
    """A function's exception is raised whatever it has read."""
    return _raised_if(lambda tx, error: tx._state is TransactionState.OPEN and isinstance(error, Exception))


def exit_not_validated() -> Patches:
    """Only subclasses of `Exception` are validated."""
    return _raised_if(lambda tx, error: not isinstance(error, Exception))


def failed_commit_trusted() -> Patches:
    """A commit that the function has made itself counts as a validation, although it has failed."""
    return _raised_if(lambda tx, error: tx._state is TransactionState.COMMIT_FAILED)


def _raised_if(is_trusted: Callable[[Transaction, BaseException], bool]) -> Patches:
    original = Transaction._must_retry

    async def must_retry(tx: Transaction, error: BaseException) -> bool:
        return not is_trusted(tx, error) and await original(tx, error)

    return [patch.object(Transaction, "_must_retry", must_retry)]


def rejection_not_validated() -> Patches:
    """The rejection of a commit is raised although its compares were not evaluated."""

    async def never(tx: Transaction, rejection: Exception) -> bool:
        return False

    return [patch.object(Transaction, "_may_blame_outdated_reads", never)]


def timeout_counts_as_valid() -> Patches:
    """A validation that fails counts as a success."""
    original = ReadSet.holds

    async def holds(reads: ReadSet) -> bool:
        try:
            return await original(reads)
        except Exception:
            return True

    return [patch.object(ReadSet, "holds", holds)]


def recheck_unconfirmed() -> Patches:
    """The gets that validate the reads are unconfirmed themselves."""
    return [patch.object(Batcher, "get_at_leader", Batcher.get_unconfirmed)]


def last_read_not_rechecked() -> Patches:
    """The last of several keys is not rechecked, which would be correct if its read had been confirmed."""
    original = ReadSet._recheck
    return [patch.object(ReadSet, "_recheck", lambda reads, keys: original(reads, keys[:-1] or keys))]


def absent_keys_rechecked() -> Patches:
    """Absent keys are validated with separate gets, which miss a key that has existed in between."""
    return [patch.object(ReadSet, "_can_recheck_separately", lambda reads: not reads.ranges)]


def ranges_not_rechecked() -> Patches:
    """A function that only reads has its keys validated, but not its ranges."""
    return [patch.object(ReadSet, "_can_recheck_separately", lambda reads: all(reads.keys.values()))]


def commit_compares_only_written_keys() -> Patches:
    """A commit does not validate the keys that were read but are not written."""
    original = Transaction._commit

    async def commit(tx: Transaction) -> bool:
        if tx._writes:
            tx._reads.keys = {key: kv for key, kv in tx._reads.keys.items() if tx._writes.has(key)}
        return await original(tx)

    return [patch.object(Transaction, "_commit", commit)]


def unconfirmed_after_commit() -> Patches:
    """A read that follows the function's own commit is unconfirmed, although nothing validates it."""
    original = Transaction._next_read_timeout

    def next_read_timeout(tx: Transaction) -> float | None:
        tx._reads.allows_unconfirmed |= tx._state is TransactionState.COMMITTED
        return original(tx) or tx._timeout()

    return [patch.object(Transaction, "_next_read_timeout", next_read_timeout)]


def unconfirmed_in_blocks() -> Patches:
    """A `with` block reads like the first run of a function."""
    original = Transaction.__aenter__

    async def enter(tx: Transaction) -> Transaction:
        tx._reads.allow_unconfirmed()
        return await original(tx)

    return [patch.object(Transaction, "__aenter__", enter)]
