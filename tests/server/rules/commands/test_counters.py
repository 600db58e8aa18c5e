"""Increments take effect exactly once in a cluster, and their checker rejects wrong histories."""

import pytest

from ostraka.errors import NotACounter
from ostraka.txn import Expire, Get, Increment
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.scenarios.resent_increments import resend_increments
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.workloads.counters import COUNT_BITS, Attempted, problems_of
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation

A, B, C = (1 + (tag << COUNT_BITS) for tag in (100, 2_000, 30_000))


@pytest.mark.parametrize("result", [A + C, A + B + C], ids=["not applied", "applied"])
def test_an_increment_with_an_unknown_outcome_may_or_may_not_be_applied(result):
    assert list(problems_of([Attempted(A, 0, 1, A), Attempted(B, 0), Attempted(C, 2, 3, result)])) == []


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([Attempted(A, 0, 1, A), Attempted(C, 2, 3, C)], id="lost"),
        pytest.param([Attempted(A, 0, 1, A), Attempted(B, 0), Attempted(C, 2, 3, 2 * A + C)], id="applied twice"),
        pytest.param([Attempted(B, 0), Attempted(C, 2, 3, 5 * B + C)], id="unknown and applied five times"),
        pytest.param([Attempted(C, 2, 3, B + C)], id="failed but applied"),
        pytest.param([Attempted(A, 2, 3, A), Attempted(C, 0, 1, A + C)], id="out of order"),
    ],
)
def test_a_wrong_history_is_detected(history):
    assert list(problems_of(history))


@pytest.mark.deep
def test_resent_increments_take_effect_once():
    resend_increments(1)
    with MUTANTS["increments not saved"].alive(), pytest.raises(Violation, match="counter"):
        resend_increments(1)


@pytest.mark.deep
def test_a_cross_shard_transaction_reports_its_updates():
    async def scenario(cluster):
        client = await three_shards(cluster)
        await client.put("y", "old")
        done = await client.txn(then=[Increment("a"), Expire("x", 5), Get("y"), Increment("z", 2, ttl=5), Get("z")])
        first, existed, old, second, new = done.results
        assert (first, existed, second, new.value) == (1, False, 2, b"2")
        assert old.mod_revision > 0 and new.mod_revision == 0  # A staged write gets its revision later.
        assert 4 < await client.ttl("z") <= 5
        await cluster.sleep(6)
        assert await client.get("z") is None

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("text", "az")
def test_a_failed_increment_in_any_shard_cancels_the_transaction_and_its_leases(text):
    async def scenario(cluster):
        client = await three_shards(cluster)
        await client.put(text, "text")
        with pytest.raises(NotACounter):
            await client.txn(then=[Increment(key, ttl=3600) for key in "aiz"])
        await nothing_is_left(cluster)
        assert [kv.value async for kv in client.range()] == [b"text"]
        assert not any(group.machine.lessor.leases for each in cluster.group_numbers for group in cluster.groups(each))

    run(scenario)
