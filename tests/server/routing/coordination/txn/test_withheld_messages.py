"""A transaction stays atomic while one kind of its messages is withheld for longer than every cleanup timer."""

import pytest

from ostraka.errors import DeadlineExceeded, OutcomeUnknown
from ostraka.txn import Get, Put
from tests.server.routing.coordination.txn.withheld_cases import CASES
from tests.simulation.faults import Fault
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.helpers.scripted_plans import passing_run, scripted
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.injectors import messages
from tests.simulation.stack.injectors.messages import CLEANUP_S, Withholder
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.subject import Subject

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

KEYS = "a", "i", "z"
"""One key in each shard. The first is the anchor."""


def withhold_and_check(case: str, *, deliver: bool = False, restart: bool = False) -> None:
    """Run one transaction under the fault, and check that its result is atomic and truthful."""

    async def scenario(cluster: Cluster) -> None:
        client, withholder = await three_shards(cluster), Withholder(cluster)
        rules = [withholder.withhold(kind, key, replies=replies) for kind, key, replies in CASES[case]]
        possible = [[b"new"] * 3]
        try:
            await client.txn(then=[Put(key, "new") for key in KEYS], timeout=0.5)
        except DeadlineExceeded:
            possible = [[None] * 3]
        except OutcomeUnknown:
            possible.append([None] * 3)
        await cluster.sleep(CLEANUP_S)
        assert all(rule.held for rule in rules)
        for node in cluster.nodes if restart else ():
            node.kill(power_loss=True)
            node.start()
        for rule in rules:  # one at a time, so that each is also the only one that is withheld
            withholder.release(rule, deliver=deliver)
            await cluster.sleep(CLEANUP_S / 2)
        found = (await client.txn(then=[Get(key) for key in KEYS], timeout=10.0)).results
        assert [kv and kv.value for kv in found] in possible, "the transaction is torn"
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.parametrize(
    ("case", "ending"),
    [
        *((case, "lost") for case in CASES),
        # A late reply is dropped in the same way for every kind of request, so one case covers all.
        *((case, "delivered late") for case in CASES if case == "stage reply" or not case.endswith("reply")),
        *((case, "all nodes restart") for case in ("abort", "resolve", "outcome", "forget")),
    ],
)
def test_a_transaction_is_atomic_and_leaves_nothing_behind(case: str, ending: str) -> None:
    withhold_and_check(case, deliver=ending == "delivered late", restart=ending == "all nodes restart")


@pytest.mark.parametrize(
    ("bug", "case"),
    [
        ("forgotten after one resolve", "resolve"),
        ("aborted without an outcome", "outcome"),
        ("aborted in doubt", "commit reply and resolve"),
    ],
)
def test_the_fault_exposes_a_seeded_bug(bug: str, case: str) -> None:
    with MUTANTS[bug].alive(), pytest.raises(AssertionError, match="the transaction is torn"):
        withhold_and_check(case)


def test_the_fault_fires_in_the_txns_tier_and_breaks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "KINDS", ["resolve"])  # Every cross-shard transaction sends one.
    tier = Subject("txns").the_tier
    plan = scripted(tier.draw(0), 6.0, {Fault.WITHHELD: [2.0]}, operations_per_s=30.0)
    assert passing_run(tier, plan).counts[Fault.WITHHELD]
