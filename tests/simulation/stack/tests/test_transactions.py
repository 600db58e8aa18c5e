"""The workload's transactions are generated and translated correctly, and checked for serializability."""

from random import Random

import pytest

from ostraka import txn as sdk
from ostraka.checking import Outcome
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.witness import Answer, Changed, Done, Get, Put, Row, Txn
from tests.simulation.stack.checkers.linearizability import Seen
from tests.simulation.stack.workloads import transactions, translation
from tests.simulation.stack.workloads.transactions import REGISTERS, Transactions
from tests.simulation.violation import Violation

X, Y, *_ = REGISTERS


@pytest.mark.parametrize("seed", range(30))
def test_a_generated_transaction_survives_the_translation_to_a_log_entry(seed: int) -> None:
    callers = Transactions()
    callers.know([Row(X, b"1", 2, 3, 2), Row(Y, b"2", 4, 4, 1)])
    drawn = callers.draw(Random(seed), seed)
    requested = sdk.Txn(
        translation.compares(drawn),
        then=translation.operations(drawn.then),
        otherwise=translation.operations(drawn.otherwise),
    )
    command = Command()
    requested.fill(command.txn)
    assert translation.requested(Command.FromString(command.SerializeToString())) == (drawn,)


def test_generated_writes_are_unique() -> None:
    drawn = [Transactions().draw(Random(1), number) for number in range(2)]
    assert drawn[0] != drawn[1]


def seen(call: float, *parts: tuple[Get | Put, Answer], outcome: Outcome = Outcome.OK) -> Seen:
    """Return the observation of a transaction that takes one second."""
    response = Done(True, tuple(each for _, each in parts)) if outcome is Outcome.OK else None
    returned = None if outcome is Outcome.UNKNOWN else call + 1
    return Seen(1, call, returned, outcome, Txn((), tuple(part for part, _ in parts)), response)


def row(key: bytes, value: bytes, revision: int) -> Row:
    return Row(key, value, 2, revision, revision - 1)


def test_a_serial_history_with_unknown_and_failed_transactions_is_serializable() -> None:
    transactions.check([
        seen(0, (Get(X), None), (Put(X, b"1"), Changed(2)), (Put(Y, b"2"), Changed(2))),
        seen(2, (Put(X, b"3"), None), outcome=Outcome.UNKNOWN),
        seen(2, (Put(X, b"4"), None), outcome=Outcome.FAILED),
        seen(4, (Get(X), row(X, b"3", 3)), (Get(Y), row(Y, b"2", 2))),
    ])  # fmt: skip


def test_a_read_of_half_a_transaction_is_not_serializable() -> None:
    with pytest.raises(Violation, match="G-single"):
        transactions.check([
            seen(0, (Put(X, b"1"), Changed(2)), (Put(Y, b"1"), Changed(2))),
            seen(2, (Put(X, b"2"), Changed(3)), (Put(Y, b"2"), Changed(3))),
            seen(2, (Get(X), row(X, b"2", 3)), (Get(Y), row(Y, b"1", 2))),
        ])  # fmt: skip


def test_a_read_of_a_failed_write_is_not_serializable() -> None:
    with pytest.raises(Violation, match="G1a"):
        transactions.check([
            seen(0, (Put(X, b"1"), None), outcome=Outcome.FAILED),
            seen(2, (Get(X), row(X, b"1", 2))),
        ])  # fmt: skip
