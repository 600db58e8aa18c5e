"""The rules U11 and U13 of machine/DESIGN.md. `tests/model` covers the results of increments with bounds."""

import pytest

from ostraka.v1.common_pb2 import INVALID, OUT_OF_BOUNDS
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import Level
from ostraka_server.rules.machine import sessions
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.rules.machine.commands import numbered, put, register
from tests.server.rules.machine.txn.staging import Shard, attempt
from tests.upgrade.replay import empty_machine

TAKE = {"increment": {"key": b"k", "by": -10, "min": 0}}


@pytest.mark.parametrize(
    "fields",
    [
        TAKE,
        {"txn": {"then": [TAKE]}},
        {"commit": {"attempt": attempt(), "part": {"operations": [TAKE]}}},
        {"commit": {"attempt": attempt(), "out_of_bounds": {"key": b"k", "number": 9}}},
    ],
)
def test_even_a_full_session_saves_the_error_across_a_restart(fields, monkeypatch):
    monkeypatch.setattr(sessions, "SESSION_ANSWER_BYTES_MAX", 0)
    shard = Shard(register(7), put(b"k", b"9"))
    command = numbered(Command(**fields), 7, 1)
    error, _ = shard.apply(command, put(b"k", b"100"))
    assert (error.reason, error.key, error.number) == (OUT_OF_BOUNDS, b"k", 9)

    shard.restart()
    assert list(shard.apply(command)) == [error]
    assert shard.value(b"k") == b"100"


def test_a_batch_from_a_leader_of_0_6_skips_a_transaction_with_bounds():
    command = Command(txns={"txns": [{"then": [{"increment": {"key": b"k", "by": 1, "max": 1}}]}]})
    entry = Entry(format=Level.RELEASE_0_6, commands=[command.SerializeToString()])
    (batch,) = empty_machine().apply(1, entry.SerializeToString())
    assert (batch.revision, batch.results[0].reason) == (1, INVALID)
