"""Admission control limits the number and size of calls in flight."""

from ostraka_server.base.config import Limits
from ostraka_server.routing.gateway.admission import DECODED_REJECTIONS_MAX, FLOOD_INTERVAL_S, Admission


def test_calls_are_bounded_in_number() -> None:
    admission = Admission(Limits(calls_in_flight_max=10), lambda: True)
    for _ in range(10):
        assert admission.check_node(1) is None
        admission.admit(1, 1)
    assert admission.check_node(1) == "calls_in_flight_max (10)"
    admission.release(1, 1)
    assert admission.check_node(1) is None


def test_calls_are_bounded_in_bytes() -> None:
    admission = Admission(Limits(calls_in_flight_bytes_max=8 << 20), lambda: True)
    admission.admit(1, 7 << 20)
    assert admission.check_node(1 << 20) is None
    assert admission.check_node((1 << 20) + 1) == f"calls_in_flight_bytes_max ({8 << 20})"
    admission.release(1, 7 << 20)
    assert admission.check_node((1 << 20) + 1) is None


def fill(admission: Admission, shard: int) -> int:
    """Admit calls to one of several shards until one is rejected, and return their number."""
    admitted = 0
    while not (admission.check_node(1) or admission.check_shard(shard)):
        admission.admit(shard, 1)
        admitted += 1
    return admitted


def test_one_shard_cannot_use_all_of_the_nodes_capacity() -> None:
    admission = Admission(Limits(calls_in_flight_max=100), lambda: True)
    assert fill(admission, 1) == 75
    assert admission.check_shard(1) == "share of calls_in_flight_max (100) for this shard"
    assert fill(admission, 2) == 19


def test_a_flood_lasts_until_its_interval_ends() -> None:
    admission = Admission(Limits(), lambda: True)
    for _ in range(DECODED_REJECTIONS_MAX):
        assert not admission.is_flooded(0.0)
        admission.count_decoded_rejection(0.0)
    assert admission.is_flooded(0.0)
    assert not admission.is_flooded(FLOOD_INTERVAL_S)
