"""The parts of the rule for unread responses that the tests of the ports do not reach."""

from __future__ import annotations

from ostraka.v1.exchange_pb2 import Error
from ostraka_server.calls.fair_queue import FairQueue
from ostraka_server.calls.unsent import CHECK_INTERVAL_S, STALLED_S, Backlog, UnsentResponses
from tests.rigs.clocks import ManualClock


def test_a_pause_of_the_node_is_not_held_against_its_clients() -> None:
    clock, errors = ManualClock(), list[Error]()
    Backlog(UnsentResponses(100, clock), "host:1", "method", end=errors.append).begin(100)
    clock.advance(10 * STALLED_S)
    assert not errors

    for _ in range(round(STALLED_S / CHECK_INTERVAL_S) + 2):
        clock.advance(CHECK_INTERVAL_S)
    assert len(errors) == 1


def test_connections_take_turns_in_a_fair_queue() -> None:
    queue = FairQueue[str]()
    for item in "a1", "a2", "a3", "a4", "b1", "b2", "c1":
        queue.add(item[0], item)
    queue.discard("a", "a2")
    assert queue.first == "a1"
    assert [queue.pop() for _ in range(6)] == ["a1", "b1", "c1", "a3", "b2", "a4"] and not queue
