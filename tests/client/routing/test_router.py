from __future__ import annotations

import pytest

from ostraka._routing.retries import BACKOFF_MAX_S, BACKOFF_THROTTLED_S, BURST_MAX
from ostraka._routing.router import IMMEDIATE_REDIRECTS_MAX, Router
from ostraka.errors import DeadlineExceeded, InvalidRequest, OutcomeUnknown, Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.cluster_pb2 import Shard
from ostraka.v1.exchange_pb2 import Error
from tests.client.routing.layouts import MEMBERS, after, router_of, shard

LOST = to_wire(Status.UNAVAILABLE, "connection reset")
NO_LEADER = to_wire(Status.UNAVAILABLE, "", reason=pb.NO_LEADER, surely_not_done=True)


def informed(*shards: Shard) -> Router:
    router = router_of("a1:1")
    router.update(MEMBERS, shards or [shard(1, b"", b"", 1)])
    return router


def hint(leader: int) -> Error:
    error = to_wire(Status.UNAVAILABLE, "", reason=pb.NOT_LEADER, surely_not_done=True)
    error.detail.leader_node = f"n{leader}"
    error.detail.leader_address = f"a{leader}:1"
    return error


def picks(router: Router, count: int, *, key: bytes | None = b"k", now: float = 0.0) -> list[str]:
    return [router.pick(key, now) for _ in range(count)]


def test_before_anything_is_known_the_seeds_take_turns() -> None:
    router = router_of("a1:1", "a2:1", "a1:1")
    assert router.stale
    assert sorted(picks(router, 4)) == ["a1:1", "a1:1", "a2:1", "a2:1"]


def test_a_key_goes_to_the_leader_of_its_shard() -> None:
    router = informed(shard(2, b"m", b"", 3), shard(1, b"", b"m", 2), shard(0, b"", b"", 1))
    assert not router.stale
    assert [router.pick(key, 0.0) for key in (b"a", b"lz", b"m", b"z")] == ["a2:1", "a2:1", "a3:1", "a3:1"]


def test_without_a_key_every_node_takes_its_turn() -> None:
    assert sorted(picks(informed(), 6, key=None)) == ["a1:1", "a1:1", "a2:1", "a2:1", "a3:1", "a3:1"]


def test_an_answer_tells_who_leads() -> None:
    router = informed()
    router.record_leader_response(b"k", 1, "n3")
    assert picks(router, 2) == ["a3:1", "a3:1"]
    router.record_leader_response(b"k", 1, "n9")
    assert router.stale  # a node nobody told us of


def test_a_hint_is_followed_at_once() -> None:
    router = informed()
    assert after(router, hint(2), "a1:1", write=True) == 0.0
    assert picks(router, 2) == ["a2:1", "a2:1"]


def test_a_hint_is_followed_also_before_the_layout_is_known() -> None:
    router = router_of("a1:1")
    assert after(router, hint(2), "a1:1") == 0.0
    assert router.pick(b"k", 0.0) == "a2:1"


def test_nodes_that_point_at_each_other_are_not_asked_in_a_rush() -> None:
    router = informed()
    waits = [after(router, hint(2 - attempt % 2), f"a{1 + attempt % 2}:1", attempt=attempt) for attempt in range(1, 6)]
    assert waits[:IMMEDIATE_REDIRECTS_MAX] == [0.0] * IMMEDIATE_REDIRECTS_MAX
    assert all(isinstance(wait, float) and wait > 0 for wait in waits[IMMEDIATE_REDIRECTS_MAX:])


def test_a_hint_to_a_node_out_of_reach_is_not_followed() -> None:
    router = informed()
    after(router, LOST, "a2:1")
    wait = after(router, hint(2), "a1:1")
    assert isinstance(wait, float) and wait > 0
    assert "a2:1" not in picks(router, 4)


def test_a_leader_out_of_reach_is_replaced_by_the_others_until_it_answers_again() -> None:
    router = informed()
    after(router, LOST, "a1:1")
    assert router.stale
    router.update(MEMBERS, [shard(1, b"", b"", 1)])  # they reach it: they may forward
    assert sorted(picks(router, 2)) == ["a2:1", "a3:1"]
    router.nodes.reached("a1:1")
    assert picks(router, 2) == ["a1:1", "a1:1"]


def test_when_every_endpoint_is_ejected_all_are_asked() -> None:
    router = informed()
    for address in ("a1:1", "a2:1", "a3:1"):
        after(router, LOST, address)
    assert sorted(picks(router, 3)) == ["a1:1", "a2:1", "a3:1"]


@pytest.mark.parametrize("error", [LOST, NO_LEADER], ids=["lost", "no leader"])
def test_a_read_waits_a_little_longer_each_time_with_jitter(error: Error) -> None:
    router = informed()
    waits = [after(router, error, "a1:1", attempt=attempt) for attempt in range(1, 6) for _ in range(20)]
    assert all(isinstance(wait, float) and 0 < wait <= BACKOFF_MAX_S for wait in waits)
    assert len(set(waits)) == len(waits)
    first, last = waits[:20], waits[-20:]
    assert 2 * sum(first) < sum(last)


def test_more_retries_than_a_share_of_the_calls_wait_longer_but_none_is_refused() -> None:
    router = informed()
    for _ in range(int(BURST_MAX)):
        after(router, NO_LEADER, "a1:1")
    waits = [after(router, NO_LEADER, "a1:1", attempt=9) for _ in range(100)]
    assert BACKOFF_MAX_S < max(waits) <= BACKOFF_THROTTLED_S
    for _ in range(1000):
        router.budget.earn()
    assert all(after(router, NO_LEADER, "a1:1", attempt=9) <= BACKOFF_MAX_S for _ in range(90))


def test_a_call_that_may_take_an_hour_is_tried_as_long_as_that() -> None:
    pause = after(router_of("a1:1"), NO_LEADER, "a1:1", attempt=30_000)
    assert isinstance(pause, float) and 0 < pause <= BACKOFF_MAX_S


def test_a_node_without_a_leader_is_not_asked_again_next() -> None:
    router = informed()
    after(router, NO_LEADER, "a1:1")
    assert router.stale
    assert len(set(picks(router, 3))) == 3


def test_an_overloaded_node_is_given_the_time_it_asks_for() -> None:
    router = informed()
    busy = to_wire(Status.RESOURCE_EXHAUSTED, "", reason=pb.OVERLOADED, surely_not_done=True, retry_after_ms=400)
    wait = after(router, busy, "a1:1", write=True)
    assert isinstance(wait, float) and 0.4 <= wait <= 0.6
    assert router.pick(b"k", 0.0) == "a1:1"  # it still leads


def test_a_write_that_may_have_taken_effect_is_not_tried_again() -> None:
    assert isinstance(after(informed(), LOST, "a1:1", write=True), OutcomeUnknown)
    surely_not = to_wire(Status.UNAVAILABLE, "", surely_not_done=True)
    assert isinstance(after(informed(), surely_not, "a1:1", write=True), float)


def test_what_cannot_succeed_is_not_tried_again() -> None:
    invalid = to_wire(Status.INVALID_ARGUMENT, "", reason=pb.INVALID)
    assert isinstance(after(informed(), invalid, "a1:1"), InvalidRequest)


def test_a_call_that_ran_out_of_time_ends_and_the_next_one_goes_elsewhere() -> None:
    router = informed()
    late = to_wire(Status.DEADLINE_EXCEEDED, "", reason=pb.DEADLINE)
    assert isinstance(after(router, late, "a1:1"), DeadlineExceeded)
    assert len(set(picks(router, 3))) == 3
