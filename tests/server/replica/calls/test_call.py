"""The classification of a call, and the rule that it gets exactly one reply."""

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from tests.server.replica.shard.calls import RecordedCall, delete, get, local_get, put, whole_range
from tests.server.rules.machine.commands import txn


def test_only_the_first_reply_counts() -> None:
    call = RecordedCall(put())
    call.respond(errors.deadline(surely_not_done=False))
    call.respond(Reply())
    assert len(call.replies) == 1
    assert call.is_done


def test_reply_from_within_the_reply_callback_is_ignored() -> None:
    received: list[int] = []

    def on_reply(reply: Reply) -> None:
        received.append(reply.id)
        call.respond(Reply(id=2))

    call = Call(b"", put(), 1.0, on_reply)
    call.respond(Reply(id=1))
    assert received == [1]


@pytest.mark.parametrize(
    ("command", "is_read", "is_local_read"),
    [
        (put(), False, False),
        (delete(), False, False),
        (get(), True, False),
        (whole_range(), True, False),
        (local_get(), True, True),
        (txn(then=[get()], otherwise=[txn(then=[get()])]), True, False),
        (txn(), True, False),
        (txn(otherwise=[txn(then=[put()])]), False, False),
        (txn(then=[delete()]), False, False),
    ],
)
def test_commands_are_classified_as_reads_and_local_reads(command: Command, is_read: bool, is_local_read: bool) -> None:
    call = RecordedCall(command)
    assert (call.is_read, call.is_local_read) == (is_read, is_local_read)
