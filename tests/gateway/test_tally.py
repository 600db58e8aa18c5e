"""How calls ended, in words of the API only."""

from __future__ import annotations

from collections import Counter

from ostraka.v1.common_pb2 import ErrorDetail, Reason
from ostraka.v1.exchange_pb2 import BatchResponse, Error, Reply
from ostraka.v1.kv_pb2 import DeleteResponse, GetResponse, PutResponse
from ostraka_server.calls.call import Call
from ostraka_server.gateway.admission import Tally
from tests.machine.commands import batch, delete, put


def error(code: int, reason: int) -> Reply:
    detail = ErrorDetail.FromString(b"\x08" + bytes([reason]))  # field 1, as a node of any version may send it
    return Reply(error=Error(code=code, detail=detail))


def test_answers_are_counted_by_operation_and_code() -> None:
    tally = Tally()
    tally.count("get", Reply(get=GetResponse()))
    tally.count("get", Reply(get=GetResponse()))
    tally.count("get", error(14, Reason.NO_LEADER))
    tally.count("put", error(14, Reason.NO_LEADER))
    assert tally.operations == Counter({("get", 0): 2, ("get", 14): 1, ("put", 14): 1})
    assert tally.errors == Counter({Reason.NO_LEADER: 2})


def test_the_commands_of_a_batch_are_counted_by_their_kinds_and_answers() -> None:
    tally, command = Tally(), batch(put(b"a"), put(b"b"), delete(b"a"))
    call = Call(command.SerializeToString(), command, 0.0, lambda reply: None)
    replies = [Reply(put=PutResponse()), error(9, Reason.FENCED), Reply(delete=DeleteResponse())]
    tally.end(call, Reply(batch=BatchResponse(replies=replies)), 0.5)
    tally.end(call, error(4, Reason.DEADLINE))
    assert +tally.operations == Counter(
        {("put", 0): 1, ("put", 9): 1, ("delete", 0): 1, ("put", 4): 2, ("delete", 4): 1}
    )
    assert sum(tally.seconds["put"].counts) == 2 and sum(tally.seconds["delete"].counts) == 1


def test_what_is_known_beforehand_counts_from_0() -> None:
    tally = Tally()
    operations = {"get", "range", "put", "delete", "txn", "compact", "register", "close", "leased_put", "fenced"}
    operations |= {"grant", "renew", "revoke", "leases", "acquire", "release", "proclaim", "locks", "wait"}
    operations |= {"stage", "commit", "resolve", "outcome", "forget", "token_floor", "changes", "update", "ttl"}
    operations |= {"restore_state", "restore_begin", "restore_import", "restore_finish", "restore_cancel"}
    operations |= {"hold", "describe_shard", "export_leases", "pin"}
    assert set(tally.operations) == {(operation, 0) for operation in operations}
    assert set(tally.errors) == set(Reason.values())
    assert not any(tally.operations.values()) and not any(tally.errors.values())


def test_a_reason_that_is_not_known_here_counts_as_none() -> None:
    tally = Tally()
    tally.count("get", error(14, 99))
    assert tally.errors == Counter({Reason.REASON_UNSPECIFIED: 1})
