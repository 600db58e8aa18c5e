"""The calls that wait at a replaced leader end soon and truthfully, even if nobody else writes to the shard."""

import pytest

from tests.simulation.stack.scenarios.quiet_shard import Api, Case, Outage, replace_the_leader

pytestmark = pytest.mark.simulation

CASES = [Case(api, outage) for api in Api for outage in Outage]
QUICK_CASES = [Case(Api.TRANSACTION, Outage.RESET), Case(Api.ETCD, Outage.BROKEN_LINK)]


def name(case: Case) -> str:
    return f"{case.api}-{case.outage}"


@pytest.mark.deep
@pytest.mark.parametrize("case", QUICK_CASES, ids=name)
def test_writes_at_a_replaced_leader_end_soon(case: Case) -> None:
    replace_the_leader(case, seed=1)


@pytest.mark.deep
@pytest.mark.parametrize("case", CASES, ids=name)
def test_the_same_holds_for_every_api_and_outage(case: Case) -> None:
    for seed in (1, 2, 3):
        replace_the_leader(case, seed)
