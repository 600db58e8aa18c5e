"""The tally counts the outcomes of calls, using only the labels that the API defines."""

from collections import Counter

from ostraka.v1.common_pb2 import ErrorDetail, Reason
from ostraka.v1.exchange_pb2 import BatchResponse, Error, Reply
from ostraka.v1.kv_pb2 import DeleteResponse, GetResponse, PutResponse
from ostraka_server.replica.calls.call import Call
from ostraka_server.routing.gateway.admission import Tally
from tests.server.rules.machine.commands import batch, delete, put


def error(code: int, reason: int) -> Reply:
    # Field 1, which a node of another version may set to any value.
    detail = ErrorDetail.FromString(b"\x08" + bytes([reason]))
    return Reply(error=Error(code=code, detail=detail))


def test_replies_are_counted_by_operation_and_code() -> None:
    tally = Tally()
    tally.count("get", Reply(get=GetResponse()))
    tally.count("get", Reply(get=GetResponse()))
    tally.count("get", error(14, Reason.NO_LEADER))
    tally.count("put", error(14, Reason.NO_LEADER))
    assert tally.operations == Counter({("get", 0): 2, ("get", 14): 1, ("put", 14): 1})
    assert tally.errors == Counter({Reason.NO_LEADER: 2})


def test_batch_members_are_counted_by_kind_and_result() -> None:
    tally, command = Tally(), batch(put(b"a"), put(b"b"), delete(b"a"))
    call = Call(command.SerializeToString(), command, 0.0, lambda reply: None)
    replies = [Reply(put=PutResponse()), error(9, Reason.FENCED), Reply(delete=DeleteResponse())]
    tally.end(call, Reply(batch=BatchResponse(replies=replies)), 0.5)
    tally.end(call, error(4, Reason.DEADLINE))
    assert +tally.operations == Counter(
        {("put", 0): 1, ("put", 9): 1, ("delete", 0): 1, ("put", 4): 2, ("delete", 4): 1}
    )
    assert sum(tally.seconds["put"].counts) == 2 and sum(tally.seconds["delete"].counts) == 1


def test_known_counters_start_at_0() -> None:
    tally = Tally()
    operations = {"get", "range", "put", "delete", "txn", "compact", "register", "close", "leased_put", "fenced"}
    operations |= {"grant", "renew", "revoke", "leases", "acquire", "release", "proclaim", "locks", "wait"}
    operations |= {"stage", "commit", "resolve", "outcome", "forget", "token_floor", "changes", "update", "ttl"}
    operations |= {"restore_state", "restore_begin", "restore_import", "restore_finish", "restore_cancel"}
    operations |= {"hold", "describe_shard", "export_leases", "pin", "restore_reset", "age_leases"}
    operations |= {"reserve", "renew_reservation", "release_reservation", "snapshot", "cut"}
    assert set(tally.operations) == {(operation, 0) for operation in operations}
    assert set(tally.errors) == set(Reason.values())
    assert not any(tally.operations.values()) and not any(tally.errors.values())


def test_unknown_reason_is_counted_as_unspecified() -> None:
    tally = Tally()
    tally.count("get", error(14, 99))
    assert tally.errors == Counter({Reason.REASON_UNSPECIFIED: 1})
