"""Leases and the locks of dead holders expire on time in a cluster that receives no requests (L9)."""

from __future__ import annotations

import pytest

from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.checkers import expiry
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation


def run_with(change):
    async def scenario(cluster: Cluster) -> None:
        operator = cluster.client()
        await operator.split("m")
        await operator.close()
        await expiry.check(cluster, change, cluster.random)

    return run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("change", expiry.CHANGES)
def test_leases_expire_on_time(change):
    assert run_with(change).counts[expiry.EXPIRED] == 2


@pytest.mark.scaled
@pytest.mark.parametrize("change", [expiry.transfer, expiry.election])
def test_the_check_detects_a_leader_that_does_not_start_its_lease_clock(change):
    with MUTANTS["lease clock not started"].alive(), pytest.raises(Violation) as raised:
        run_with(change)
    assert raised.value.invariant == "L9"
