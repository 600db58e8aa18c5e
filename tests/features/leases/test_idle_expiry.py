"""Leases and the locks of dead holders expire on time in a cluster that receives no requests (L9)."""

from functools import partial

import pytest

from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.checkers import expiry
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation


def run_with(change, seed=0):
    async def scenario(cluster: Cluster) -> None:
        operator = cluster.client()
        await operator.split("m")
        await operator.close()
        await expiry.check(cluster, change, cluster.random)

    return run(scenario, seed=seed)


@pytest.mark.scaled
@pytest.mark.parametrize("change", expiry.CHANGES)
def test_leases_expire_on_time(change):
    assert run_with(change).counts[expiry.EXPIRED] == 2


@pytest.mark.scaled
@pytest.mark.parametrize("change", [expiry.transfer, expiry.election])
def test_the_check_detects_a_leader_that_does_not_start_its_lease_clock(change):
    # The bug has no effect in a run in which anything else makes the new leader take a step.
    with MUTANTS["lease clock not started"].alive(), pytest.raises(Violation) as raised:
        list(map(partial(run_with, change), range(4)))
    assert raised.value.invariant == "L9"
