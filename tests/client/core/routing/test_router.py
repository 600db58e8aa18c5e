"""The router picks a node for each attempt, and decides whether and when to retry."""

import pytest

from ostraka._core.routing.retries import BACKOFF_MAX_S, BACKOFF_THROTTLED_S, BURST_MAX
from ostraka._core.routing.router import IMMEDIATE_REDIRECTS_MAX, Router
from ostraka.errors import DeadlineExceeded, InvalidRequest, OutcomeUnknown, Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.cluster_pb2 import Shard
from ostraka.v1.exchange_pb2 import Error
from tests.client.core.routing.layouts import MEMBERS, after, router_of, shard

LOST = to_wire(Status.UNAVAILABLE, "connection reset")
NO_LEADER = to_wire(Status.UNAVAILABLE, "", reason=pb.NO_LEADER, surely_not_done=True)


def router_with_layout(*shards: Shard) -> Router:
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


def test_the_seeds_are_used_in_turn_before_discovery() -> None:
    router = router_of("a1:1", "a2:1", "a1:1")
    assert router.stale
    assert sorted(picks(router, 4)) == ["a1:1", "a1:1", "a2:1", "a2:1"]


def test_a_key_goes_to_the_leader_of_its_shard() -> None:
    router = router_with_layout(shard(2, b"m", b"", 3), shard(1, b"", b"m", 2), shard(0, b"", b"", 1))
    assert not router.stale
    assert [router.pick(key, 0.0) for key in (b"a", b"lz", b"m", b"z")] == ["a2:1", "a2:1", "a3:1", "a3:1"]


def test_without_a_key_every_node_takes_its_turn() -> None:
    assert sorted(picks(router_with_layout(), 6, key=None)) == ["a1:1", "a1:1", "a2:1", "a2:1", "a3:1", "a3:1"]


def test_a_response_identifies_the_leader() -> None:
    router = router_with_layout()
    router.record_leader_response(b"k", 1, "n3")
    assert picks(router, 2) == ["a3:1", "a3:1"]
    router.record_leader_response(b"k", 1, "n9")
    assert router.stale  # The router does not know this node.


@pytest.mark.parametrize("reported", [1, None])
def test_a_late_report_does_not_replace_a_leader_that_has_responded_since_it_was_requested(reported) -> None:
    router = router_with_layout(shard(1, b"", b"m", 1), shard(2, b"m", b"", 1))
    before = router.known_leaders()
    router.record_leader_response(b"k", 1, "n3")
    router.update(MEMBERS, [shard(1, b"", b"m", reported), shard(2, b"m", b"", 2)], leaders_before=before)
    assert [router.usable_leader(key) for key in (b"k", b"z")] == ["a3:1", "a2:1"]


def test_a_hint_is_followed_immediately() -> None:
    router = router_with_layout()
    assert after(router, hint(2), "a1:1", write=True) == 0.0
    assert picks(router, 2) == ["a2:1", "a2:1"]


def test_a_hint_is_followed_also_before_the_layout_is_known() -> None:
    router = router_of("a1:1")
    assert after(router, hint(2), "a1:1") == 0.0
    assert router.pick(b"k", 0.0) == "a2:1"


def test_circular_redirects_are_followed_with_backoff() -> None:
    router = router_with_layout()
    waits = [after(router, hint(2 - attempt % 2), f"a{1 + attempt % 2}:1", attempt=attempt) for attempt in range(1, 6)]
    assert waits[:IMMEDIATE_REDIRECTS_MAX] == [0.0] * IMMEDIATE_REDIRECTS_MAX
    assert all(isinstance(wait, float) and wait > 0 for wait in waits[IMMEDIATE_REDIRECTS_MAX:])


def test_a_hint_to_an_unreachable_node_is_not_followed() -> None:
    router = router_with_layout()
    after(router, LOST, "a2:1")
    wait = after(router, hint(2), "a1:1")
    assert isinstance(wait, float) and wait > 0
    assert "a2:1" not in picks(router, 4)


def test_an_unreachable_leader_is_bypassed_until_it_responds_again() -> None:
    router = router_with_layout()
    after(router, LOST, "a1:1")
    assert router.stale
    router.update(MEMBERS, [shard(1, b"", b"", 1)])  # The others can reach the leader and forward.
    assert sorted(picks(router, 2)) == ["a2:1", "a3:1"]
    router.nodes.reached("a1:1")
    assert picks(router, 2) == ["a1:1", "a1:1"]


def test_all_endpoints_are_used_if_all_are_ejected() -> None:
    router = router_with_layout()
    for address in ("a1:1", "a2:1", "a3:1"):
        after(router, LOST, address)
    assert sorted(picks(router, 3)) == ["a1:1", "a2:1", "a3:1"]


@pytest.mark.parametrize("error", [LOST, NO_LEADER], ids=["lost", "no leader"])
def test_a_read_is_retried_with_backoff_and_jitter(error: Error) -> None:
    router = router_with_layout()
    waits = [after(router, error, "a1:1", attempt=attempt) for attempt in range(1, 6) for _ in range(20)]
    assert all(isinstance(wait, float) and 0 < wait <= BACKOFF_MAX_S for wait in waits)
    assert len(set(waits)) == len(waits)
    first, last = waits[:20], waits[-20:]
    assert 2 * sum(first) < sum(last)


def test_retries_beyond_the_budget_are_delayed_but_not_rejected() -> None:
    router = router_with_layout()
    for _ in range(int(BURST_MAX)):
        after(router, NO_LEADER, "a1:1")
    waits = [after(router, NO_LEADER, "a1:1", attempt=9) for _ in range(100)]
    assert BACKOFF_MAX_S < max(waits) <= BACKOFF_THROTTLED_S
    for _ in range(1000):
        router.budget.earn()
    assert all(after(router, NO_LEADER, "a1:1", attempt=9) <= BACKOFF_MAX_S for _ in range(90))


def test_backoff_stays_bounded_after_many_attempts() -> None:
    pause = after(router_of("a1:1"), NO_LEADER, "a1:1", attempt=30_000)
    assert isinstance(pause, float) and 0 < pause <= BACKOFF_MAX_S


def test_a_node_without_a_leader_loses_its_preference() -> None:
    router = router_with_layout()
    after(router, NO_LEADER, "a1:1")
    assert router.stale
    assert len(set(picks(router, 3))) == 3


def test_a_restarted_node_that_lacks_a_leader_is_reachable_but_stays_ejected() -> None:
    router = router_with_layout(shard(1, b"", b"m", 1), shard(2, b"m", b"", 2))
    for address in ("a1:1", "a2:1", "a3:1"):
        after(router, LOST, address)
    assert router.nodes.unreachable
    router.after_failure(NO_LEADER, "a1:1", None, write=False, attempt=1, now=0.0)
    assert not router.nodes.unreachable and router.nodes.is_ejected("a1:1")


def test_the_retry_delay_of_an_overloaded_node_is_respected() -> None:
    router = router_with_layout()
    busy = to_wire(Status.RESOURCE_EXHAUSTED, "", reason=pb.OVERLOADED, surely_not_done=True, retry_after_ms=400)
    wait = after(router, busy, "a1:1", write=True)
    assert isinstance(wait, float) and 0.4 <= wait <= 0.6
    assert router.pick(b"k", 0.0) == "a1:1"  # The node is still the leader.


def test_a_write_that_may_have_taken_effect_is_not_tried_again() -> None:
    assert isinstance(after(router_with_layout(), LOST, "a1:1", write=True), OutcomeUnknown)
    not_applied = to_wire(Status.UNAVAILABLE, "", surely_not_done=True)
    assert isinstance(after(router_with_layout(), not_applied, "a1:1", write=True), float)


def test_a_permanent_error_is_not_retried() -> None:
    invalid = to_wire(Status.INVALID_ARGUMENT, "", reason=pb.INVALID)
    assert isinstance(after(router_with_layout(), invalid, "a1:1"), InvalidRequest)


def test_a_leader_that_reports_a_timeout_itself_gets_the_next_calls() -> None:
    router = router_with_layout()
    late = to_wire(Status.DEADLINE_EXCEEDED, "", reason=pb.DEADLINE)
    router.after_failure(late, "a1:1", b"a", write=False, attempt=1, now=1.0, heard_at=1.0)
    assert (set(picks(router, 3)), router.stale) == ({"a1:1"}, True)


def test_a_call_that_ran_out_of_time_ends_and_the_next_one_goes_elsewhere() -> None:
    router = router_with_layout()
    late = to_wire(Status.DEADLINE_EXCEEDED, "", reason=pb.DEADLINE)
    assert isinstance(after(router, late, "a1:1"), DeadlineExceeded)
    assert len(set(picks(router, 3))) == 3
