"""Tests that a paused process receives its queued events when it resumes."""

from __future__ import annotations

from functools import partial
from random import Random

from tests.simulation.inbox import Inbox

SENT = [(connection, number) for number in range(5) for connection in ("a", "b", "c")]


def received(seed: int) -> list[tuple[str, int]]:
    """Return the events that an inbox delivers on resuming, and check that it delivered none while paused."""
    inbox, arrived = Inbox(Random(seed)), list[tuple[str, int]]()
    inbox.pause()
    for connection, number in SENT:
        inbox.put(connection, partial(arrived.append, (connection, number)))
    assert inbox.paused
    assert arrived == []
    inbox.resume()
    assert not inbox.paused
    return arrived


def test_unpaused_inbox_delivers_immediately() -> None:
    inbox, arrived = Inbox(Random(0)), list[int]()
    inbox.put("a", lambda: arrived.append(1))
    inbox.resume()
    assert arrived == [1]


def test_resume_delivers_each_event_once_and_in_order_per_connection() -> None:
    for seed in range(20):
        arrived = received(seed)
        assert sorted(arrived) == sorted(SENT)
        for connection in "abc":
            assert [number for name, number in arrived if name == connection] == list(range(5))


def test_after_a_pause_connections_overtake_one_another() -> None:
    assert len({tuple(received(seed)) for seed in range(20)}) > 10
