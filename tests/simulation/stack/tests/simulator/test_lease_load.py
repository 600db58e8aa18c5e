"""The invariants of cross-shard leases hold, and each of them detects a seeded bug."""

from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest

from ostraka._leases.copies import LeaseCall
from ostraka._leases.keepalive import LeaseKeeper
from ostraka._leases.protocol import FIRST_KEY
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.tiers.stack import LeasesTier

pytestmark = [pytest.mark.simulation, pytest.mark.long]


async def revoke_in_first_shard(call, held):
    return (await call._shards.write(Command(revoke={"key": held.key, "lease": held.id}), held.key)).revoke.revoked


async def revoke_by_id_in_first_shard(call, request):
    return await call.shards.send_once(Command(revoke={"key": FIRST_KEY, "lease": request.lease}))


async def pretend_to_renew(call, request):
    """Renew only the first shard's copy, and report success."""
    return await call.shards.send_once(Command(renew={"key": FIRST_KEY, "leases": request.leases}))


BUGS = {
    "L4": (
        patch.object(LeaseKeeper, "name_shards", lambda *_: ()),
        patch("tests.simulation.stack.workloads.leases.STEPS", (20,)),  # Otherwise L5 would detect it first.
    ),
    "L5": (patch.object(LeaseCall, "revoke", revoke_in_first_shard),),
    "L5 by id": (patch("ostraka_server.gateway.leases._LeaseCall.revoke", revoke_by_id_in_first_shard),),
    "L4 by id": (
        patch("ostraka_server.gateway.leases._LeaseCall.renew", pretend_to_renew),
        patch("tests.simulation.stack.workloads.leases.STEPS", (20,)),
    ),
    "L6": (patch.object(LeaseKeeper, "_renew", AsyncMock(return_value=False)),),
}
SEEDS = {"L4 by id": 9}  # With many other seeds, another invariant or none detects this bug.


def run(seed=1):
    """Run a plan with one node and no faults other than splits."""
    tier = LeasesTier()
    return tier.run(replace(tier.draw(seed), members=1, clients=1, keys=30, duration_s=10.0))


def test_the_invariants_hold():
    outcome = run()
    assert outcome.failure is None and outcome.counts["lease revoked"] and outcome.counts["split"]
    assert outcome.counts["lease revoked by id"]


@pytest.mark.parametrize("rule", BUGS)
def test_a_seeded_bug_breaks_its_invariant(rule):
    with ExitStack() as stack:
        for each in BUGS[rule]:
            stack.enter_context(each)
        assert run(SEEDS.get(rule, 1)).failure.invariant == rule.split()[0]
