"""A lone caller of the weighted policy stays at one node for a run of reads, and the nodes keep their shares."""

import itertools
import random
from collections import Counter

import pytest

from ostraka._core.routing.policies import RUN_READ_S_MAX, RUN_READS, policy
from ostraka.balancing import Endpoint

QUICK_S = 0.001
SLOW_S = 0.02


class Caller:
    """Sends one read after another to the nodes a, b, c and so on, which have the given weights."""

    def __init__(self, *weights: float, balancer: str = "weighted", seed: int = 1, has_runs: bool = True) -> None:
        self.nodes = [Endpoint(chr(97 + number), weight) for number, weight in enumerate(weights or (1, 1, 1))]
        self.policy = policy(balancer, random.Random(seed))
        self.now = 0.0
        if not has_runs:
            self.policy._runs.reorder = lambda due, *_: due

    def read(self, count: int, *, slow: str = "", pause_s: float = 0.0, among: str = "abcde") -> str:
        """Return the node of each read."""
        offered = [node for node in self.nodes if node.address in among]
        order = ""
        self.now += pause_s
        for _ in range(count):
            node = self.policy.pick(offered, self.now)
            seconds = SLOW_S if node.address == slow else QUICK_S
            self.now += seconds
            node.served(self.now, seconds)
            order += node.address
        return order

    def begin_run_at(self, address: str) -> None:
        """Read until the node has served the first two reads of a run."""
        order = self.read(3)
        while not order.endswith(2 * address) or order.endswith(3 * address):
            assert len(order) < 10 * RUN_READS
            order += self.read(1)


def run_lengths(order: str) -> set[int]:
    return {len(list(reads)) for _, reads in itertools.groupby(order)}


def test_a_lone_caller_stays_at_one_node_for_a_run() -> None:
    caller = Caller()
    assert set(caller.read(3)) == set("abc")
    assert run_lengths(caller.read(30 * RUN_READS)) == {RUN_READS}


def test_clients_begin_their_runs_at_different_nodes() -> None:
    assert {Caller(seed=seed).read(10)[-1] for seed in range(30)} == set("abc")


@pytest.mark.deep
@pytest.mark.parametrize("burst", [3, 50, 1000])
@pytest.mark.parametrize("weights", [(1, 1, 1), (3, 2, 1), (1, 1, 0.05), (1, 1, 1, 1, 1)], ids=str)
def test_the_shares_hold_over_1000_reads(weights: tuple[float, ...], burst: int) -> None:
    caller = Caller(*weights)
    order = "".join(caller.read(burst, pause_s=0.01) for _ in range(3000 // burst))
    for first in range(0, 2001, 125):
        found = Counter(order[first : first + 1000])
        shares = [found[node.address] / 1000 for node in caller.nodes]
        assert shares == pytest.approx([weight / sum(weights) for weight in weights], abs=0.04)


def test_the_shares_hold_if_shards_have_different_nodes() -> None:
    caller = Caller(1, 1, 1, 1, 1)
    found = Counter("".join(caller.read(5, among=among) for among in ["abc", "cde"] * 120))
    assert [found[name] for name in "abcde"] == pytest.approx([200, 200, 400, 200, 200], abs=RUN_READS)


@pytest.mark.deep
@pytest.mark.parametrize("earlier_reads", range(1200, 1400, 33))
def test_a_node_that_becomes_slow_gets_no_more_reads_than_without_runs(earlier_reads: int) -> None:
    with_runs, without = Caller(), Caller(has_runs=False)
    with_runs.read(earlier_reads)
    with_runs.begin_run_at("a")
    without.read(sum(node.picks for node in with_runs.nodes))  # Both update their weights at the same times.

    order, rotation = (caller.read(1000, slow="a") for caller in (with_runs, without))
    assert order[0] == "a" and "aaa" not in order
    for count in (10, 30, 100, 1000):
        assert order[:count].count("a") <= rotation[:count].count("a") + 2
    assert max(run_lengths(order)) >= RUN_READS, "the other nodes still have runs"


def test_a_node_that_recovers_regains_its_share_as_without_runs() -> None:
    def reads_until_recovered(caller: Caller) -> int:
        caller.read(3000, slow="a")
        return next(reads for reads in range(0, 20_000, 200) if caller.read(200).count("a") > 40)

    assert reads_until_recovered(Caller()) <= reads_until_recovered(Caller(has_runs=False)) + 200


def test_a_failed_read_ends_the_run() -> None:
    caller = Caller()
    caller.begin_run_at("a")
    caller.nodes[0].asked(caller.now)
    caller.nodes[0].failed()
    assert caller.read(3).count("a") == 1


def test_a_node_whose_runs_ended_early_is_not_flooded_afterwards() -> None:
    caller = Caller()
    caller.policy.weight = caller.policy._runs._weight = lambda node: 1.0
    order = " "
    for _ in range(3000):
        order += caller.read(1, slow="a" if order[-1] == "a" else "")
    assert caller.read(600).count("a") <= 200 + 2 * RUN_READS


def test_concurrent_reads_rotate() -> None:
    caller = Caller()
    caller.begin_run_at("a")
    caller.nodes[1].asked(caller.now)
    assert run_lengths(caller.read(100)) == {1}


def test_occasional_reads_rotate() -> None:
    caller = Caller()
    assert run_lengths("".join(caller.read(1, pause_s=RUN_READ_S_MAX) for _ in range(100))) == {1}


def test_round_robin_has_no_runs() -> None:
    assert run_lengths(Caller(balancer="round_robin").read(100)) == {1}
