"""The rules of leases over shards hold, and each notices a bug."""

from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest

from ostraka._leases.copies import LeaseCall
from ostraka._leases.keepalive import LeaseKeeper
from tests.simulation.stack.tier import LeasesTier

pytestmark = pytest.mark.simulation

BUGS = {
    "L4": (
        patch.object(LeaseKeeper, "name_shards", lambda *_: ()),
        patch("tests.simulation.stack.lease_load.STEPS", (20,)),  # or L5 would notice it first
    ),
    "L5": (patch.object(LeaseCall, "revoke", LeaseCall._revoke),),
    "L6": (patch.object(LeaseKeeper, "_renew", AsyncMock(return_value=False)),),
}


def run():
    """One node, and nothing but splits."""
    tier = LeasesTier()
    return tier.run(replace(tier.draw(1), members=1, clients=1, keys=30, duration_s=10.0))


def test_they_hold():
    outcome = run()
    assert outcome.failure is None and outcome.counts["lease revoked"] and outcome.counts["split"]


@pytest.mark.parametrize("rule", BUGS)
def test_a_bug_breaks_its_rule(rule):
    with ExitStack() as stack:
        for each in BUGS[rule]:
            stack.enter_context(each)
        assert run().failure.invariant == rule
