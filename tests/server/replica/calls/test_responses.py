"""The conversion of the state machine's results into API responses."""

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare, GetRequest, RangeRequest, RangeResponse
from ostraka_server.base.levels import Level
from ostraka_server.base.values import Row
from ostraka_server.replica.calls import errors
from ostraka_server.rules.commands.result_codec import fill_rows
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine import DELETE_PREV_BYTES_MAX, ChangePage, ChangeQuery, Machine, change_bytes
from ostraka_server.rules.machine.mvcc.range_scan import response_bytes
from ostraka_server.rules.machine.txn.evaluation import TXN_RESPONSE_BYTES_MAX
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.replica.shard.calls import RecordedCall, delete, get, put
from tests.server.replica.shard.script import REPLIES
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import compact, entry, gets, puts, txn


def write(machine: Machine, command: Command) -> RecordedCall:
    call = RecordedCall(command)
    (result,) = apply(machine, entry(command))
    call.respond(REPLIES.to_write(call, result, machine, 4))
    return call


def read(machine: Machine, command: Command) -> RecordedCall:
    call = RecordedCall(command)
    call.respond(REPLIES.to_read(call, machine, 4))
    return call


def test_every_response_has_a_header_with_its_origin_and_revision() -> None:
    machine = empty()
    for call in (write(machine, put()), read(machine, get()), write(machine, delete())):
        response = getattr(call.reply, call.spec.name)
        header = response.header
        assert (header.cluster, header.shard, header.node, header.ballot_round) == (77, 1, "n1", 4)
        assert header.revision == machine.revision or call.spec.name != "delete"


def test_put_returns_its_revision_and_optionally_the_previous_value() -> None:
    machine = empty()
    first = write(machine, put(value=b"one")).reply.put
    assert first.header.revision == 2
    assert not first.HasField("prev_kv")
    second = write(machine, put(value=b"two", prev_kv=True)).reply.put
    prev = second.prev_kv
    assert (prev.key, prev.value, prev.create_revision, prev.mod_revision, prev.version) == (b"k", b"one", 2, 2, 1)


def test_delete_returns_the_count_and_optionally_the_deleted_keys() -> None:
    machine = empty()
    for key in (b"a", b"b", b"c"):
        write(machine, put(key))
    response = write(machine, delete(b"a", b"c", prev_kv=True)).reply.delete
    assert response.deleted == 2
    assert [kv.key for kv in response.prev_kvs] == [b"a", b"b"]
    assert response.header.revision == 5


def test_get_of_an_absent_key_returns_no_key() -> None:
    reply = read(empty(), get()).reply
    assert reply.HasField("get")
    assert not reply.get.HasField("kv")


def test_multi_get_returns_existing_keys_until_the_response_is_full() -> None:
    machine = empty()
    write(machine, puts(*((b"%d" % i, bytes(200)) for i in range(10))))
    some = read(machine, gets(b"7", b"none", b"1", b"7")).reply.range
    assert ([kv.key for kv in some.kvs], some.count, some.read_revision) == ([b"7", b"1", b"7"], 4, 11)
    full = read(machine, gets(b"none", *(b"%d" % i for i in range(10)))).reply.range
    assert 1 < full.count < 11
    assert [kv.key for kv in full.kvs] == [b"%d" % i for i in range(full.count - 1)]


def test_full_multi_get_response_includes_leases() -> None:
    machine, keys = empty(), [b"%d" % i for i in range(10)]
    leased = [Command(leased_put={"put": put(key, bytes(200)).put, "lease": 7, "ttl_ms": 5000}) for key in keys]
    payload = Entry(format=Level.LEASES, commands=[each.SerializeToString() for each in leased])
    apply(machine, payload.SerializeToString())
    full = read(machine, gets(*keys)).reply.range
    assert full.more and {kv.lease for kv in full.kvs} == {7}


def test_multi_put_returns_the_revision_of_the_last_put() -> None:
    assert write(empty(), puts((b"a", b""), (b"b", b""), (b"a", b""))).reply.put.header.revision == 4


def test_range_is_truncated_by_its_limit_and_by_the_page_size() -> None:
    machine = empty()
    for i in range(10):
        write(machine, put(b"%d" % i, bytes(200)))
    limited = read(machine, Command(range=RangeRequest(key=b"0", range_end=b"\0", limit=3))).reply.range
    assert (len(limited.kvs), limited.more, limited.count) == (3, True, 10)
    page = read(machine, Command(range=RangeRequest(key=b"0", range_end=b"\0"))).reply.range
    assert 1 <= len(page.kvs) < 10
    assert page.more
    assert page.ByteSize() < 1200
    keys = read(machine, Command(range=RangeRequest(key=b"0", range_end=b"\0", keys_only=True))).reply.range
    assert {kv.value for kv in keys.kvs} == {b""}
    count = read(machine, Command(range=RangeRequest(key=b"0", range_end=b"5", count_only=True))).reply.range
    assert (len(count.kvs), count.count) == (0, 5)


def test_transaction_returns_a_response_for_each_executed_operation() -> None:
    machine = empty()
    write(machine, put(b"a", b"1"))
    inner = txn(Compare(key=b"b", version=1), otherwise=[delete(b"a", prev_kv=True)])
    everything = Command(range=RangeRequest(key=b"a", range_end=b"\0"))
    operations = [get(b"a"), put(b"b", b"2"), everything, get(b"none"), inner]
    response = write(machine, txn(then=operations)).reply.txn
    header = response.header
    assert (header.cluster, header.shard, header.node, header.ballot_round, header.revision) == (77, 1, "n1", 4, 3)
    first, second, third, fourth, fifth = response.responses
    assert response.succeeded
    assert (first.get.kv.value, first.get.header.revision, first.get.read_revision) == (b"1", 2, 2)
    assert (second.put.header.revision, second.put.HasField("prev_kv")) == (3, False)
    assert [kv.key for kv in third.range.kvs] == [b"a", b"b"]
    assert (third.range.count, third.range.more, third.range.read_revision) == (2, False, 3)
    assert fourth.HasField("get") and not fourth.get.HasField("kv")
    assert (fifth.txn.succeeded, fifth.txn.header.revision) == (False, 3)
    (deleted,) = fifth.txn.responses
    assert (deleted.delete.deleted, deleted.delete.header.revision, deleted.delete.prev_kvs[0].value) == (1, 3, b"1")


def test_read_only_transaction_is_served_as_a_read() -> None:
    machine = empty()
    write(machine, put(b"a", b"1"))
    response = read(machine, txn(then=[get(b"a")])).reply.txn
    assert (response.header.node, response.header.revision) == ("n1", 2)
    assert response.responses[0].get.kv.value == b"1"
    error = read(machine, txn(then=[Command(get=GetRequest(key=b"a", revision=9))])).reply.error
    assert error.detail.reason == Reason.FUTURE_REVISION


def test_historical_read_reports_its_read_revision_and_the_current_revision() -> None:
    machine = empty()
    for number in range(4):
        apply(machine, entry(put(value=b"%d" % number), wall_ms=1000 * (number + 1)))
    then = read(machine, Command(get=GetRequest(key=b"k", revision=3))).reply.get
    assert (then.kv.value, then.read_revision, then.header.revision) == (b"1", 3, 5)
    now = read(machine, get()).reply.get
    assert (now.kv.value, now.read_revision, now.header.revision) == (b"3", 5, 5)
    at = read(machine, Command(get=GetRequest(key=b"k", at_unix_ms=3500))).reply.get
    assert (at.kv.value, at.read_revision, at.header.revision) == (b"2", 4, 5)
    page = read(machine, Command(range=RangeRequest(key=b"a", range_end=b"\0", at_unix_ms=1999))).reply.range
    assert ([kv.value for kv in page.kvs], page.read_revision, page.header.revision) == ([b"0"], 2, 5)
    page = read(machine, Command(range=RangeRequest(key=b"a", range_end=b"\0", revision=1))).reply.range
    assert (len(page.kvs), page.count, page.read_revision) == (0, 0, 1)


@pytest.mark.parametrize(
    ("revision", "at_unix_ms", "reason"),
    [
        (2, 0, Reason.COMPACTED),
        (0, 1500, Reason.COMPACTED),
        (0, 500, Reason.COMPACTED),
        (6, 0, Reason.FUTURE_REVISION),
    ],
)
def test_compacted_or_future_revision_is_an_error(revision: int, at_unix_ms: int, reason: Reason.ValueType) -> None:
    machine = empty()
    for number in range(4):
        apply(machine, entry(put(), wall_ms=1000 * (number + 1)))
    assert write(machine, compact(3)).reply.compact.header.revision == 5
    commands = (
        Command(get=GetRequest(key=b"k", revision=revision, at_unix_ms=at_unix_ms)),
        Command(range=RangeRequest(key=b"k", revision=revision, at_unix_ms=at_unix_ms)),
    )
    for command in commands:
        detail = read(machine, command).error.detail
        assert (detail.reason, detail.compact_revision) == (reason, 3 if reason == Reason.COMPACTED else 0)
    assert write(machine, compact(3)).error.detail.reason == Reason.COMPACTED
    assert write(machine, compact(6)).error.detail.reason == Reason.FUTURE_REVISION


@pytest.mark.parametrize("reason", [Reason.INVALID, Reason.TOO_LARGE, Reason.COMPACTED, Reason.FUTURE_REVISION])
def test_state_machine_rejection_keeps_its_reason_and_message(reason: Reason.ValueType) -> None:
    error = errors.rejected(Rejected(reason, "because", 7 if reason == Reason.COMPACTED else 0)).error
    assert (error.detail.reason, error.message, error.detail.surely_not_done) == (reason, "because", True)
    assert error.detail.compact_revision == (7 if reason == Reason.COMPACTED else 0)


SIZES = [(1, 1), (1, 80), (128, 128), (4096, 1 << 20)]
"""Sizes of a key and its value, for which their length prefixes take different numbers of bytes."""


def encoded_bytes(row: Row) -> int:
    fill_rows((response := RangeResponse()).kvs, [row])
    return response.ByteSize()


@pytest.mark.parametrize(("key_bytes", "value_bytes"), SIZES)
def test_the_estimate_of_a_leased_row_keeps_responses_below_4_mib(key_bytes: int, value_bytes: int) -> None:
    row = Row(bytes(key_bytes), bytes(value_bytes), *[2**35 - 1] * 3, 2**64 - 1)
    assert encoded_bytes(row) <= response_bytes(row)
    largest = Row(row.key, row.value, *[2**63 - 1] * 3, row.lease)
    rows_max = max(DELETE_PREV_BYTES_MAX, TXN_RESPONSE_BYTES_MAX) // response_bytes(largest)
    assert rows_max * encoded_bytes(largest) < (4 << 20) - (256 << 10)


@pytest.mark.parametrize(("key_bytes", "value_bytes"), SIZES)
def test_a_change_counts_for_at_least_its_encoded_size(key_bytes: int, value_bytes: int) -> None:
    row = Row(bytes(key_bytes), bytes(value_bytes), *[2**63 - 1] * 3, 2**64 - 1)
    change, query = (row.mod_revision, row.key, row, (*row, row.mod_revision)), ChangeQuery(b"", None, 1, 2, prev=True)
    (event,) = (reply := REPLIES.to_changes(query, ChangePage([change], 2), empty(), 4)).changes.events
    assert event.kv.lease == event.prev_kv.lease == row.lease
    assert reply.ByteSize() <= change_bytes(change, prev=True)
