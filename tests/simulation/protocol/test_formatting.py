"""Tests that the fast formatting of messages equals `str`."""

from __future__ import annotations

from typing import get_args

import pytest

from ostraka_server.paxos import messages as m
from ostraka_server.values import Ballot, Entry
from tests.simulation.protocol.formatting import text

LOW, HIGH = Ballot(1, 2, 3), Ballot(1, 4, 1)
ENTRIES = (Entry(7, LOW, b"it's \x00"), Entry(8, LOW, b""))
MESSAGES: tuple[m.Message, ...] = (
    m.PrePrepare(LOW, 1),
    m.PrePromise(LOW, True, HIGH, 1),
    m.Prepare(LOW, 1),
    m.Promise(LOW, ENTRIES, 6),
    m.Accept(LOW, ENTRIES, 6),
    m.Accepted(LOW, (7,)),
    m.Nack(LOW, HIGH),
    m.Heartbeat(LOW, 3, 6),
    m.HeartbeatAck(HIGH, 3, 6),
    m.Fetch(LOW, 7),
    m.Decided(LOW, 7, ENTRIES, 8),
    m.TakeOver(LOW),
    m.Probe(LOW, 3),
    m.Progress(LOW, 3),
)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_text_equals_str(message: m.Message) -> None:
    assert text(message) == str(message)


def test_every_message_type_is_tested() -> None:
    assert {type(message) for message in MESSAGES} == set(get_args(m.Message))
