"""A retried write takes effect only once, whatever happens to the machine and the client in between."""

import pytest

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare, GetRequest, RangeRequest
from ostraka_server.base.levels import Level
from ostraka_server.rules.commands.results import AnswerLost, DeleteResult, Done, PutResult, Rejected, Result, TxnResult
from ostraka_server.rules.machine import Machine, sessions
from ostraka_server.rules.machine.sessions import encode_session
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import close, delete, entry, get, numbered, put, register, scan, txn

CLIENT = 0xFEED_0000_0000_0001
OTHER = 2


def one(machine: Machine, command: Command) -> Result:
    """Apply a command in its own entry, and return its result."""
    (result,) = apply(machine, entry(command))
    return result


def reason(result: Result) -> common_pb2.Reason.ValueType:
    assert isinstance(result, Rejected), result
    return result.reason


def comparable(result: Result) -> bytes:
    """Encode a result, so that it compares equal whether it uses lists or tuples."""
    return encode_session(0, 0, {1: result})


def registered(*clients: int) -> Machine:
    machine = empty()
    apply(machine, entry(*(register(client) for client in clients or (CLIENT,))))
    return machine


def restarted(machine: Machine, base: DictBase) -> Machine:
    """Flush the machine, and return a new one that starts from its checkpoint."""
    flush(machine, base)
    return Machine(base, base.state)


WRITES = {
    "put": put(b"a", b"1"),
    "put with prev_kv": put(b"k", b"1", prev_kv=True),
    "delete": delete(b"k"),
    "delete of nothing": delete(b"none"),
    "delete with prev_kv": delete(b"k", b"\0", prev_kv=True),
    "transaction": txn(
        then=[
            put(b"k", b"1", prev_kv=True),
            get(b"k"),
            get(b"none"),
            scan(b"k", b"\0"),
            txn(Compare(key=b"l", version=7), otherwise=[delete(b"l", prev_kv=True)]),
        ]
    ),
    "rejected transaction": txn(then=[Command(get=GetRequest(key=b"k", revision=99))]),
    "malformed write": put(b""),
    "no write": Command(get=GetRequest(key=b"k")),
    "register with a sequence number": register(OTHER),
}


@pytest.mark.parametrize("restart", [False, True], ids=["", "restarted"])
@pytest.mark.parametrize("what", WRITES)
def test_retry_gets_the_same_result_and_has_no_effect(what: str, restart: bool) -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(put(b"k", b"old"), put(b"l", b"old"), register(CLIENT)))
    write = numbered(WRITES[what], CLIENT, 1)
    first = one(machine, write)
    if restart:
        machine = restarted(machine, base)
    apply(machine, entry(put(b"a", b"other"), put(b"k", b"other")))
    revision = machine.revision
    assert comparable(one(machine, write)) == comparable(first)
    assert machine.revision == revision
    assert [row.value for row in (machine.get(b"a"), machine.get(b"k")) if row] == [b"other", b"other"]


def test_retry_may_be_in_the_same_entry() -> None:
    machine = registered()
    write = numbered(put(b"a"), CLIENT, 1)
    assert apply(machine, entry(write, write, write)) == [PutResult(2, None)] * 3
    assert machine.repeats == 2


def test_registering_and_closing_raise_no_revision() -> None:
    machine = empty()
    assert apply(machine, entry(register(CLIENT), close(CLIENT), close(CLIENT))) == [Done(1)] * 3
    assert machine.sessions == 0


def test_duplicate_registration_and_client_0_are_invalid() -> None:
    machine = registered()
    assert reason(one(machine, register(CLIENT))) == common_pb2.INVALID
    assert reason(one(machine, register(0))) == common_pb2.INVALID
    assert reason(one(machine, close(0))) == common_pb2.INVALID


def test_write_without_an_open_session_is_rejected_and_does_not_register_one() -> None:
    machine = registered()
    write = numbered(put(b"a"), OTHER, 1)
    assert [reason(one(machine, write)) for _ in range(2)] == [common_pb2.EXPIRED] * 2
    one(machine, numbered(put(b"b"), CLIENT, 1))
    one(machine, close(CLIENT))
    assert reason(one(machine, numbered(put(b"b"), CLIENT, 1))) == common_pb2.EXPIRED
    assert machine.get(b"a") is None and machine.revision == 2


def test_acknowledged_results_are_discarded_and_their_retries_are_rejected() -> None:
    machine = registered()
    for sequence in (1, 2, 3):
        one(machine, numbered(put(b"%d" % sequence), CLIENT, sequence))
    assert one(machine, numbered(put(b"4"), CLIENT, 4, answered_below=3)) == PutResult(5, None)
    again = [one(machine, numbered(put(b"%d" % sequence), CLIENT, sequence)) for sequence in (1, 2, 3)]
    assert [reason(result) for result in again[:2]] == [common_pb2.EXPIRED] * 2
    assert again[2] == PutResult(4, None)
    assert machine.revision == 5


def test_abandoned_write_is_not_executed_when_it_arrives_late() -> None:
    machine = registered()
    one(machine, numbered(put(b"later"), CLIENT, 2, answered_below=2))
    assert reason(one(machine, numbered(put(b"given up"), CLIENT, 1))) == common_pb2.EXPIRED
    assert machine.get(b"given up") is None


@pytest.mark.parametrize("answered_below", [0, 1, 2, 5])
def test_answered_below_never_decreases(answered_below: int) -> None:
    machine = registered()
    one(machine, numbered(put(b"a"), CLIENT, 9, answered_below=5))
    one(machine, numbered(put(b"a"), CLIENT, 8, answered_below=answered_below))
    assert reason(one(machine, numbered(put(b"a"), CLIENT, 4))) == common_pb2.EXPIRED
    assert one(machine, numbered(put(b"a"), CLIENT, 5)) == PutResult(4, None)


def test_sequence_too_far_ahead_is_rejected_and_can_be_retried() -> None:
    machine = registered()
    far = numbered(put(b"a"), CLIENT, 1 + sessions.SESSION_WINDOW)
    assert reason(one(machine, far)) == common_pb2.INVALID
    assert one(machine, numbered(put(b"a"), CLIENT, sessions.SESSION_WINDOW)) == PutResult(2, None)
    far.answered_below = 2
    assert one(machine, far) == PutResult(3, None)


def test_answered_below_may_skip_far_at_no_cost() -> None:
    machine = registered()
    one(machine, numbered(put(b"a"), CLIENT, 1))
    most = 2**64 - 1
    assert one(machine, numbered(put(b"a"), CLIENT, most, answered_below=most)) == PutResult(3, None)
    assert reason(one(machine, numbered(put(b"a"), CLIENT, 1))) == common_pb2.EXPIRED


@pytest.mark.parametrize("restart", [False, True], ids=["", "restarted"])
def test_result_with_large_rows_is_saved_only_as_a_marker(restart: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSION_ANSWER_BYTES_MAX", 210)
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(register(CLIENT), put(b"k", b"12345"), put(b"l", b"12345")))
    small, large = numbered(put(b"k", prev_kv=True), CLIENT, 1), numbered(delete(b"l", prev_kv=True), CLIENT, 2)
    plain = numbered(put(b"m"), CLIENT, 3)
    results = [one(machine, write) for write in (small, large, plain)]
    assert isinstance(results[1], DeleteResult) and results[1].prev
    if restart:
        machine = restarted(machine, base)
    assert [one(machine, write) for write in (small, large, plain)] == [results[0], AnswerLost(), results[2]]
    # The capacity is freed once the client has acknowledged the earlier results.
    again = numbered(put(b"k", b"", prev_kv=True), CLIENT, 4, answered_below=4)
    assert one(machine, again) == one(machine, again) != AnswerLost()


@pytest.mark.deep
def test_rows_without_values_count_with_their_overhead() -> None:
    """A million bytes of short keys would take many times that amount of memory."""
    machine = registered()
    count = sessions.SESSION_ANSWER_BYTES_MAX // 200
    apply(machine, entry(*(put(b"%06d" % number) for number in range(count))))
    keys = Command(range=RangeRequest(key=b"0", range_end=b"9", keys_only=True))
    write = numbered(txn(then=[put(b"mark"), keys]), CLIENT, 1)
    assert isinstance(one(machine, write), TxnResult)
    assert one(machine, write) == AnswerLost()


def test_operations_of_a_transaction_count_even_if_its_result_has_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSION_ANSWER_BYTES_MAX", 500)
    machine = registered()
    nested = txn(then=[put(b"c"), put(b"d"), put(b"e"), put(b"f")])
    few, many = (
        numbered(txn(then=[put(b"a"), put(b"b")]), CLIENT, 1),
        numbered(txn(then=[nested]), CLIENT, 2),
    )
    done = [one(machine, write) for write in (few, many)]
    assert [one(machine, write) for write in (few, many)] == [done[0], AnswerLost()]


@pytest.mark.deep
@pytest.mark.parametrize(("level", "kept"), [(Level.WATCHES, 10_000), (Level.MANY_SESSIONS, 10_002)])
def test_a_shard_keeps_more_than_10000_sessions_only_after_the_upgrade(level: Level, kept: int) -> None:
    machine = empty()
    apply(machine, entry(*map(register, range(1, 10_003)), level=level))
    assert machine.sessions == kept


class TestEviction:
    """The least recently used session is evicted first, including after a restart."""

    @pytest.fixture(autouse=True)
    def _few(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)

    @pytest.mark.parametrize("restart", [False, True], ids=["", "restarted"])
    def test_new_client_evicts_the_least_recently_used_session(self, restart: bool) -> None:
        base = DictBase()
        machine = Machine(base, base.state)
        apply(machine, entry(*map(register, (1, 2, 3))))
        flush(machine, base)
        one(machine, numbered(put(b"a"), 1, 1))
        if restart:
            machine = restarted(machine, base)
        one(machine, register(4))
        assert (machine.sessions, machine.evictions) == (3, 1)
        assert reason(one(machine, numbered(put(b"a"), 2, 1))) == common_pb2.EXPIRED
        assert one(machine, numbered(put(b"a"), 1, 1)) == PutResult(2, None)
        assert one(machine, numbered(put(b"a"), 3, 1)) == PutResult(3, None)

    def test_results_of_other_clients_evict_a_session(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sessions, "SESSIONS_BYTES_MAX", 3 * sessions.RESULT_BYTES)
        machine = registered(1, 2)
        for sequence in (1, 2, 3):
            one(machine, numbered(put(b"a"), 1, sequence))
        one(machine, numbered(put(b"a"), 2, 1))
        assert reason(one(machine, numbered(put(b"a"), 1, 4))) == common_pb2.EXPIRED
        assert one(machine, numbered(put(b"b"), 2, 1)) == PutResult(5, None)

    def test_session_is_not_evicted_for_its_own_results(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sessions, "SESSIONS_BYTES_MAX", 0)
        machine = registered()
        assert [one(machine, numbered(put(b"a"), CLIENT, 1)) for _ in range(2)] == [PutResult(2, None)] * 2

    def test_eviction_leaves_no_record(self) -> None:
        base = DictBase()
        machine = Machine(base, base.state)
        apply(machine, entry(*map(register, (1, 2, 3))))
        flush(machine, base)
        apply(machine, entry(register(4), register(5), close(5), close(3)))
        machine = restarted(machine, base)
        assert machine.sessions == sum(name.startswith(sessions.PREFIX) for name in base.all_records) == 1
        assert one(machine, numbered(put(b"a"), 4, 1)) == PutResult(2, None)


def test_flush_rewrites_only_the_sessions_that_were_used() -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(*map(register, (1, 2, 3))))
    flush(machine, base)
    one(machine, numbered(put(b"a"), 2, 1))
    delta = machine.begin_flush()
    assert delta is not None
    assert [name for name in delta.records if name.startswith(sessions.PREFIX)] == [b"session/" + (2).to_bytes(8)]


def test_digest_distinguishes_an_execution_from_a_retry() -> None:
    """A delete without a match leaves no other trace."""
    write, other = numbered(delete(b"none"), CLIENT, 1), numbered(delete(b"none"), CLIENT, 2)
    digests = []
    for commands in ((write, write), (write, other), (write,), (other,)):
        machine = registered()
        apply(machine, entry(*commands))
        digests.append(machine.digest)
    assert len(set(digests)) == len(digests)


def test_digest_covers_the_registered_sessions() -> None:
    digests = []
    for commands in ((), (register(1),), (register(2),), (register(1), close(1))):
        machine = empty()
        apply(machine, entry(*commands))
        digests.append(machine.digest)
    assert len(set(digests)) == len(digests)


def test_restarts_change_no_digest() -> None:
    """This holds even where the order of the sessions decides which one is evicted."""
    digests = []
    for every in (1, 3, 1000):
        base = DictBase()
        machine = Machine(base, base.state)
        for number in range(60):
            client = number * 7 % 5 + 1
            commands = [register(client), numbered(put(b"a", prev_kv=True), client, number % 9 + 1, number % 7)]
            apply(machine, entry(*commands, *([close(client)] if number % 11 == 0 else [])))
            if number % every == 0:
                machine = restarted(machine, base)
        digests.append(machine.digest)
    assert len(set(digests)) == 1
