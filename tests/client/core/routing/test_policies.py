"""Balancing policies pick endpoints by weight, latency and load."""

import itertools
import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka._core.routing.policies import UPDATE_S, policy
from ostraka.aio import Client
from ostraka.balancing import BLACKOUT_S, EXPIRY_S, Endpoint
from ostraka.v1.load_pb2 import LoadReport
from tests.rigs.transport.cluster import FakeCluster


def endpoints(*weights: float) -> list[Endpoint]:
    """Endpoints a:1, b:1 and so on, with these weights."""
    return [Endpoint(f"{chr(97 + i)}:1", weight) for i, weight in enumerate(weights or (1, 1, 1))]


def picks(balancer: str, count: int, candidates: list[Endpoint] | None = None, *, seed: int = 1) -> list[str]:
    chosen, candidates = policy(balancer, random.Random(seed)), candidates or endpoints()
    return [chosen.pick(candidates, 0.0).address[0] for _ in range(count)]


def record_reads(candidates: list[Endpoint], *latencies: float, until: float = 2.0, start: float = 0.0) -> float:
    """Record reads with these latencies from the time `start` to `until`, and return the final time."""
    now = start
    while now < until:
        now += 0.1
        for endpoint, latency in zip(candidates, latencies, strict=True):
            endpoint.asked(now - latency)
            endpoint.answered(now, latency)
    return now


def shares(chosen: object, candidates: list[Endpoint], now: float, count: int = 10_000) -> list[float]:
    found = Counter(chosen.pick(candidates, now).address for _ in range(count))
    return [found[each.address] / count for each in candidates]


def test_round_robin_picks_each_endpoint_in_turn() -> None:
    found = picks("round_robin", 300)
    assert all(set(found[i : i + 3]) == set("abc") for i in range(298))


def test_clients_begin_at_different_endpoints() -> None:
    first = Counter(picks("round_robin", 1, seed=seed)[0] for seed in range(300))
    assert all(first[address] > 70 for address in "abc")


def test_random_picks_are_uniform_and_independent() -> None:
    found = picks("random", 9000)
    assert all(abs(count - 3000) < 3 * (9000 * 2 / 9) ** 0.5 for count in Counter(found).values()), "3 sigma"
    pairs = Counter(itertools.pairwise(found))
    assert len(pairs) == 9 and min(pairs.values()) > 850


def test_weighted_picks_are_proportional_and_interleaved() -> None:
    found = picks("round_robin", 600, endpoints(3, 2, 1))
    assert Counter(found) == {"a": 300, "b": 200, "c": 100}
    assert "aaa" not in "".join(found)


@given(
    weights=st.lists(st.floats(0.01, 100), min_size=1, max_size=8),
    seed=st.integers(0, 1000),
    count=st.integers(1, 200),
)
def test_no_share_is_ever_off_by_more_than_two_picks(weights: list[float], seed: int, count: int) -> None:
    candidates = endpoints(*weights)
    found = Counter(picks("round_robin", count, candidates, seed=seed))
    for endpoint in candidates:
        assert abs(found[endpoint.address[0]] - count * endpoint.weight / sum(weights)) < 2


def test_random_picks_follow_the_weights() -> None:
    found = Counter(picks("random", 6000, endpoints(4, 1, 1)))
    assert found["a"] == pytest.approx(4000, rel=0.05)


def test_picks_follow_changing_weights() -> None:
    """The picks follow the weights that are current at the time, within 2 %."""
    chosen, candidates, rng = policy("round_robin", random.Random(1)), endpoints(), random.Random(2)
    expected, found = Counter[str](), Counter[str]()
    for _ in range(100):
        for endpoint in candidates:
            endpoint.weight = rng.uniform(0.1, 10)
        total = sum(each.weight for each in candidates)
        for _ in range(100):
            found[chosen.pick(candidates, 0.0).address] += 1
        expected.update({each.address: 100 * each.weight / total for each in candidates})
    assert all(abs(found[address] / expected[address] - 1) < 0.02 for address in expected)


def test_an_endpoint_that_was_no_candidate_is_not_flooded_afterwards() -> None:
    chosen, candidates = policy("round_robin", random.Random(1)), endpoints(2, 1, 1)
    assert shares(chosen, candidates[1:], 0.0, 1000) == [0.5, 0.5]
    again = Counter(chosen.pick(candidates, 0.0).address for _ in range(40))
    assert abs(again["a:1"] - 20) < 2


@pytest.mark.parametrize("balancer", ["weighted", "least_loaded"])
def test_endpoints_with_similar_latencies_get_similar_shares(balancer: str) -> None:
    candidates = endpoints()
    now = record_reads(candidates, 0.002, 0.0022, 0.0018)
    assert all(0.25 < share < 0.42 for share in shares(policy(balancer, random.Random(1)), candidates, now))


@pytest.mark.deep
@pytest.mark.parametrize("balancer", ["weighted", "least_loaded"])
def test_a_slow_endpoint_gets_a_small_share_until_it_recovers(balancer: str) -> None:
    candidates, chosen = endpoints(), policy(balancer, random.Random(1))
    now = record_reads(candidates, 0.002, 0.002, 0.02)
    slow = shares(chosen, candidates, now)
    assert slow[2] < 1 / 30 and max(slow) < 0.55
    now = record_reads(candidates, 0.002, 0.002, 0.002, start=now, until=now + 5)
    assert shares(chosen, candidates, now)[2] > 0.25


@pytest.mark.parametrize("balancer", ["weighted", "least_loaded"])
def test_a_silent_endpoint_is_avoided_before_its_reads_time_out(balancer: str) -> None:
    candidates, chosen = endpoints(), policy(balancer, random.Random(1))
    now = record_reads(candidates, 0.002, 0.002, 0.002)
    candidates[2].asked(now)
    record_reads(candidates[:2], 0.002, 0.002, start=now, until=now + 1)
    assert shares(chosen, candidates, now + 1)[2] < 1 / 30


@pytest.mark.parametrize("balancer", ["weighted", "least_loaded"])
def test_an_old_latency_measurement_expires(balancer: str) -> None:
    candidates, chosen = endpoints(), policy(balancer, random.Random(1))
    now = record_reads(candidates, 0.002, 0.002, 0.2)
    record_reads(candidates[:2], 0.002, 0.002, start=now, until=now + EXPIRY_S + 1)
    assert shares(chosen, candidates, now + EXPIRY_S + 1)[2] > 0.25


def test_the_latencies_of_a_new_connection_are_ignored() -> None:
    endpoint = Endpoint("a:1")
    endpoint.asked(0.0)
    endpoint.answered(0.5, 0.5)
    assert endpoint.latency(0.5) is None
    now = record_reads([endpoint], 0.002, start=0.5, until=5.0)
    latency = endpoint.latency(now)
    assert latency is not None and 0.002 <= latency < 0.003 and endpoint.latency(0.5 + BLACKOUT_S) is not None


def test_weights_follow_the_spare_capacity_of_nodes() -> None:
    candidates, chosen = endpoints(), policy("weighted", random.Random(1))
    for endpoint, load in zip(candidates, (0.2, 0.2, 0.8), strict=True):
        endpoint.reported(0.0, LoadReport(application_utilization=load))
    assert shares(chosen, candidates, 0.0) == pytest.approx([4 / 9, 4 / 9, 1 / 9], abs=0.02)
    candidates[2].reported(0.1, LoadReport(application_utilization=0.2))
    assert shares(chosen, candidates, UPDATE_S) == pytest.approx([1 / 3] * 3, abs=0.02)


@pytest.mark.deep
@pytest.mark.parametrize(("part", "share"), [("cpu", 1 / 9), ("queue", 1 / 9), ("lag", 1 / 9), ("sync", 1 / 3)])
def test_only_the_resources_that_reads_wait_for_lower_a_weight(part, share) -> None:
    candidates = endpoints()
    for endpoint, load in zip(candidates, (0.2, 0.2, 0.8), strict=True):
        parts = {"cpu": 0.2, "queue": 0.0, "lag": 0.0, "sync": 0.0} | {part: load}
        endpoint.reported(0.0, LoadReport(application_utilization=load, utilization=parts))
    assert shares(policy("weighted", random.Random(1)), candidates, 0.0)[2] == pytest.approx(share, abs=0.02)
    assert candidates[2].utilization(0.0) == 0.8


def test_a_slow_node_gains_nothing_by_being_idle() -> None:
    candidates = endpoints()
    now = record_reads(candidates, 0.002, 0.002, 0.02)
    for endpoint, load in zip(candidates, (0.8, 0.8, 0.0), strict=True):
        endpoint.reported(now, LoadReport(application_utilization=load))
    assert shares(policy("weighted", random.Random(1)), candidates, now)[2] < 0.01


def test_configured_weights_apply_to_adaptive_policies() -> None:
    for balancer in ("weighted", "least_loaded"):
        found = shares(policy(balancer, random.Random(1)), endpoints(4, 1, 1), 0.0)
        assert found[0] > 0.6


def test_a_tie_is_broken_in_favor_of_the_clients_zone() -> None:
    candidates = endpoints()
    candidates[1].zone = "here"
    found = shares(policy("least_loaded", random.Random(1), "here"), candidates, 0.0)
    assert found == pytest.approx([1 / 6, 4 / 6, 1 / 6], abs=0.02)
    candidates[1].in_flight = 3
    assert shares(policy("least_loaded", random.Random(1), "here"), candidates, 0.0)[1] == 0


def test_one_endpoint_is_enough_for_any_policy() -> None:
    for balancer in ("round_robin", "random", "weighted", "least_loaded"):
        assert set(picks(balancer, 10, endpoints(1))) == {"a"}


@pytest.mark.parametrize(
    ("balancer", "message"),
    [
        (
            "fastest",
            r"balancer is 'fastest'; it must be \"round_robin\", \"random\", .* or an object with a `pick` method",
        ),
        (7, "balancer is 7; it must be"),
        ({"a:1": 0}, "weight of a:1 is 0; it must be positive"),
        ({"a:1": -1.0}, "must be positive"),
        ({"a:1": float("nan")}, "must be positive"),
        ({"a:1": float("inf")}, "finite"),
        ({"a:": 1}, "endpoint 'a:' is not of the form host:port"),
    ],
)
def test_an_invalid_balancer_is_rejected(balancer: object, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Client("a:1", balancer=balancer, _transport=FakeCluster())


@pytest.mark.parametrize("latencies", [(0.0022, 0.004, 0.006), (0.12, 0.36, 0.36)])
def test_a_distant_majority_is_avoided_until_the_near_endpoint_is_slow(latencies: tuple[float, ...]) -> None:
    candidates, chosen = endpoints(), policy("weighted", random.Random(1))
    now = record_reads(candidates, *latencies)
    assert shares(chosen, candidates, now, 1000)[0] > 0.98

    now = record_reads(candidates[:1], 20 * latencies[0], start=now, until=now + 3)
    assert shares(chosen, candidates, now, 1000)[0] < 0.02


def test_equally_near_endpoints_share_the_reads_of_their_shard() -> None:
    candidates, chosen = endpoints(1, 1, 1, 1, 1), policy("weighted", random.Random(1))
    now = record_reads(candidates, 0.04, 0.042, 0.12, 0.12, 1.0)
    assert shares(chosen, candidates, now, 1000) == pytest.approx([0.5, 0.5, 0, 0, 0], abs=0.02)
    assert shares(chosen, candidates[2:], now, 1000) == pytest.approx([0.5, 0.5, 0], abs=0.02)


@pytest.mark.parametrize("pause_s", [0.12, 1, 60])
def test_a_client_with_few_reads_learns_distances_and_notices_a_change(pause_s: float) -> None:
    candidates, chosen = endpoints(), policy("weighted", random.Random(1))
    times = itertools.count(0.0, pause_s)

    def round_trips(*counts: int) -> float:
        total = 0
        for now in itertools.islice(times, 500):
            picked = chosen.pick(candidates, now)
            count = counts[candidates.index(picked)]
            picked.served(now, 0.04 * count)
            total += count
        return total / 500

    assert round_trips(1, 3, 3) < 1.1
    assert round_trips(3, 1, 3) < 1.15


@pytest.mark.parametrize("pause_s", [0.05, 0.5, 2, 10])
def test_a_near_endpoint_that_was_slow_after_a_restart_gets_the_reads_again(pause_s: float) -> None:
    candidates, chosen = endpoints(), policy("weighted", random.Random(1))
    near = candidates[0]
    times = itertools.count(0.0, pause_s)

    def near_reads(count: int, near_s: float = 0.001) -> int:
        before = near.picks
        for now in itertools.islice(times, count):
            picked = chosen.pick(candidates, now)
            picked.served(now, near_s if picked is near else 0.04)
        return near.picks - before

    near_reads(50)
    near.forget()
    slow_reads = 0
    while slow_reads < 3:
        slow_reads += near_reads(1, near_s=0.08)

    near_reads(round(15 / pause_s) + 3)
    assert near_reads(20) >= 18
