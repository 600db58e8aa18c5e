"""The parts of the rule for unread responses that the tests of the ports do not reach."""

from ostraka.v1.exchange_pb2 import Error
from ostraka_server.replica.calls.unsent import CHECK_INTERVAL_S, STALLED_S, ResponseBacklog, UnsentResponses
from tests.rigs.clocks import ManualClock


def test_a_pause_of_the_node_is_not_held_against_its_clients() -> None:
    clock, errors = ManualClock(), list[Error]()
    ResponseBacklog(UnsentResponses(100, clock), "host:1", "method", end=errors.append).begin(100)
    clock.advance(10 * STALLED_S)
    assert not errors

    for _ in range(round(STALLED_S / CHECK_INTERVAL_S) + 2):
        clock.advance(CHECK_INTERVAL_S)
    assert len(errors) == 1
