"""Admission control limits the number and size of calls in flight, and rejects calls while the queue stays long."""

from __future__ import annotations

from collections import Counter, deque

import pytest

from ostraka_server.config import Limits
from ostraka_server.gateway.admission import (
    BURST,
    DECODED_REJECTIONS_MAX,
    MIN_BYTES,
    MIN_CALLS,
    MIN_CALLS_OF_ANY_SIZE,
    WINDOW_S,
    Admission,
)

LIMITS = Limits(wait_ms_max=200)
STEP_S = 0.01


class Node:
    """A model of a node that serves `rate` calls per second in order, behind admission control."""

    def __init__(self, rate: int, size: int = 100) -> None:
        self.now = 100.0
        self.rate = rate
        self.size = size
        self.admission = Admission(LIMITS, self.now)
        self.rejections: Counter[str] = Counter()
        self.waited: list[float] = []
        """The latency of each completed call, in seconds."""
        self._began: deque[float] = deque()
        self._credit = 0.0

    def offer(self, rate: float, seconds: float) -> None:
        """Offer `rate` calls per second for `seconds`."""
        calls = 0.0
        for _ in range(round(seconds / STEP_S)):
            calls += rate * STEP_S
            while calls >= 1:
                calls -= 1
                self._arrive()
            self._work()

    @property
    def rejected(self) -> int:
        """The number of calls that were rejected so far."""
        return self.rejections.total()

    def _arrive(self) -> None:
        full = self.admission.check_node(self.size, self.now)
        if full is None:
            self.admission.admit(1, self.size)
            self._began.append(self.now)
        else:
            self.rejections[full] += 1

    def _work(self) -> None:
        self.now += STEP_S
        self._credit = min(self._credit + self.rate * STEP_S, len(self._began))
        while self._credit >= 1:
            self._credit -= 1
            self.admission.release(1, self.size)
            self.waited.append(self.now - self._began.popleft())


def test_calls_are_bounded_in_number() -> None:
    admission = Admission(Limits(calls_in_flight_max=10), 0.0)
    for _ in range(10):
        assert admission.check_node(1, 0.0) is None
        admission.admit(1, 1)
    assert admission.check_node(1, 0.0) == "calls_in_flight_max (10)"
    admission.release(1, 1)
    assert admission.check_node(1, 0.0) is None


def test_calls_are_bounded_in_bytes() -> None:
    admission = Admission(Limits(calls_in_flight_bytes_max=8 << 20), 0.0)
    admission.admit(1, 7 << 20)
    assert admission.check_node(1 << 20, 0.0) is None
    assert admission.check_node((1 << 20) + 1, 0.0) == f"calls_in_flight_bytes_max ({8 << 20})"
    admission.release(1, 7 << 20)
    assert admission.check_node((1 << 20) + 1, 0.0) is None


def test_a_burst_is_bounded_in_number_and_bytes() -> None:
    admission = Admission(LIMITS, 0.0)
    for _ in range(BURST * MIN_CALLS):
        assert admission.check_node(1, 0.0) is None
        admission.admit(1, 1)
    assert admission.check_node(1, 0.0) == "wait_ms_max (200)"
    admission = Admission(LIMITS, 0.0)
    admission.admit(1, BURST * MIN_BYTES - 1)
    assert admission.check_node(1, 0.0) is None
    admission.admit(1, 1)
    assert admission.check_node(1, 0.0) == "wait_ms_max (200)"


@pytest.mark.parametrize("share", [0.5, 0.9])
def test_load_below_capacity_is_admitted(share: float) -> None:
    node = Node(1000)
    node.offer(share * node.rate, 10)
    assert node.rejected == 0


def test_short_burst_is_admitted() -> None:
    node = Node(1000)
    node.offer(100, 1)
    node.offer(4000, 0.1)
    node.offer(100, 2)
    assert node.rejected == 0


@pytest.mark.deep
@pytest.mark.parametrize("times", [2, 20])
def test_admitted_calls_wait_briefly_under_overload(times: float) -> None:
    node = Node(4000)
    node.offer(0.9 * node.rate, 2)
    node.offer(times * node.rate, 5)
    settled = node.waited[-node.rate * 3 :]
    assert max(settled) <= 1.5 * LIMITS.wait_ms_max / 1000
    assert len(node.waited) > 0.99 * node.rate * 6.5, "the node is never idle"
    assert node.rejections["wait_ms_max (200)"] > 0.9 * (times - 1) * node.rate * 4


def test_large_calls_wait_briefly_too() -> None:
    node = Node(20, size=1 << 20)
    node.offer(400, 10)
    assert max(node.waited[-100:]) <= 1.5 * LIMITS.wait_ms_max / 1000
    assert len(node.waited) > 0.95 * node.rate * 10


def test_slow_node_admits_enough_calls_to_fill_its_iterations() -> None:
    node = Node(100)
    node.offer(2000, 10)
    assert MIN_CALLS <= node.admission.in_flight + 1 <= 2 * MIN_CALLS


@pytest.mark.deep
def test_calls_are_admitted_again_after_an_overload() -> None:
    node = Node(1000)
    node.offer(20 * node.rate, 5)
    node.offer(0, 0.1)
    rejected = node.rejected
    node.offer(0.8 * node.rate, 5)
    assert node.rejected == rejected


def test_stalled_node_admits_some_calls_and_recovers() -> None:
    node = Node(0)
    node.offer(1000, 2)
    assert MIN_CALLS <= node.admission.in_flight <= 1000 * (WINDOW_S + 0.02) + MIN_CALLS
    node.rate = 1000
    node.offer(500, 2)
    rejected = node.rejected
    node.offer(500, 5)
    assert node.rejected == rejected


def test_two_calls_of_any_size_are_admitted_under_overload() -> None:
    node = Node(rate=2, size=2 * MIN_BYTES)
    node.offer(20, 10.0)
    assert node.rejected
    assert node.admission.in_flight == MIN_CALLS_OF_ANY_SIZE, "one is received while the other is synced"


def fill(admission: Admission, shard: int, now: float = 0.0) -> int:
    """Admit calls to one of several shards until one is rejected, and return their number."""
    admitted = 0
    while not (admission.check_node(1, now, has_shards=True) or admission.check_shard(shard, now)):
        admission.admit(shard, 1)
        admitted += 1
    return admitted


def test_a_backlog_in_one_shard_leaves_the_others_a_fair_share() -> None:
    admission = Admission(LIMITS, 0.0)
    assert fill(admission, 1) == BURST * MIN_CALLS
    assert fill(admission, 2) == MIN_CALLS // 2
    assert fill(admission, 1) == 0


def test_one_shard_cannot_use_all_of_the_nodes_capacity() -> None:
    admission = Admission(Limits(calls_in_flight_max=100), 0.0)
    assert fill(admission, 1) == 75
    assert admission.check_shard(1, 0.0) == "share of calls_in_flight_max (100) for this shard"
    assert fill(admission, 2) == 19


def test_a_flood_is_rejected_without_decoding_until_the_window_ends() -> None:
    admission = Admission(LIMITS, 0.0)
    fill(admission, 1)
    for _ in range(DECODED_REJECTIONS_MAX - 1):
        assert admission.check_node(1, 0.0, has_shards=True) is None
        assert admission.check_shard(1, 0.0) is not None
    assert admission.check_node(1, 0.0, has_shards=True) == "wait_ms_max (200)"
    assert admission.check_node(1, WINDOW_S, has_shards=True) is None
