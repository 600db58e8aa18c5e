"""Batches of transactions in the state machine."""

import pytest

from ostraka.v1.common_pb2 import INVALID, TOO_LARGE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare
from ostraka_server.base.config import Limits
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.rules.commands.results import AnswerLost, Rejected
from ostraka_server.rules.machine.txn.participant import BATCH_RESPONSE_BYTES_MAX
from tests.server.rules.machine.commands import delete, entry, get, numbered, put, register, scan, txn, validate
from tests.upgrade.replay import empty_machine


def txns(*commands):
    return Command(txns={"txns": [each.txn for each in commands]})


def create(key):
    return txn(Compare(key=key, version=0), then=[put(key, b"1")], otherwise=[get(key)])


def apply(machine, *commands, level=HIGHEST):
    """Apply an entry and return the result of its last command."""
    return machine.apply(machine.applied_slot + 1, entry(*commands, level=level))[-1]


def test_a_batch_has_the_results_of_its_transactions_in_order():
    members = [create(b"a"), create(b"a"), txn(then=[delete(b"a", prev_kv=True), put(b"b")]), txn(), create(b"a")]
    alone, together = empty_machine(), empty_machine()
    expected = alone.apply(1, entry(*members))
    assert apply(together, txns(*members)).results == expected
    assert [each.revision for each in expected] == [2, 2, 3, 3, 4]
    assert together.digest == alone.digest


@pytest.mark.parametrize(
    "member",
    [
        txn(then=[put(b"x"), put(b"x")]),
        txn(then=[put(b"x"), delete(b"x")]),
        txn(then=[put(b"x"), put(b"")]),
        txn(then=[put(b"x"), delete(b"a", b"z")]),
        txn(then=[put(b"x"), scan(b"a", b"z")]),
        txn(then=[txn(then=[put(b"x")])]),
        txn(then=[put(b"x"), Command()]),
        txn(then=[put(b"x"), Command(get={"key": b"a", "revision": 1})]),
        txn(then=[put(b"x"), Command(leased_put={"put": {"key": b"y"}, "lease": 7})]),
        txn(Compare(key=b"x"), then=[put(b"x")]),
        txn(Compare(key=b"x", range_end=b"z", version=0), then=[put(b"x")]),
    ],
)
def test_a_transaction_that_fails_or_is_not_simple_is_skipped_without_affecting_the_others(member):
    machine, batch = empty_machine(), txns(create(b"a"), member, create(b"b"))
    assert validate(batch, Limits()) is None
    first, skipped, last = apply(machine, batch).results
    assert (first.revision, type(skipped), last.revision) == (2, Rejected, 3)
    assert machine.get(b"x") is None


def test_large_responses_are_skipped_so_that_a_retry_gets_the_saved_results():
    machine = empty_machine()
    apply(machine, register(7), put(b"large", bytes(BATCH_RESPONSE_BYTES_MAX * 2 // 5)))
    readers = [txn(then=[put(b"%d" % number), get(b"large")]) for number in range(20)]
    batch = numbered(txns(*readers, create(b"small")), 7, 1)
    done = apply(machine, batch)
    assert [each.reason for each in done.results[2:-1]] == [TOO_LARGE] * 18
    assert [key for key in (b"0", b"1", b"2", b"small") if machine.get(key)] == [b"0", b"1", b"small"]
    assert apply(machine, batch) == done != AnswerLost()
    assert machine.revision == done.revision


def test_a_batch_is_unknown_below_its_feature_level():
    machine = empty_machine()
    assert apply(machine, txns(create(b"a")), level=Level.LEASES).reason == INVALID
    assert machine.get(b"a") is None


@pytest.mark.parametrize(
    ("limits", "member"),
    [
        (Limits(key_bytes_max=16), txn(then=[put(bytes(17))])),
        (Limits(value_bytes_max=16), txn(then=[put(b"a", bytes(17))])),
        (Limits(txn_operations_max=4), txn(then=[get(b"a")] * 5)),
        (Limits(txn_operations_max=4), txn(*[Compare(key=b"a", version=0)] * 5)),
    ],
)
def test_the_size_limits_apply_to_every_transaction_of_a_batch(limits, member):
    assert validate(txns(create(b"a"), member), limits).reason == TOO_LARGE
