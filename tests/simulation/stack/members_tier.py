"""The `members` tier: every plan changes the membership, while shards are split."""

from __future__ import annotations

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.recorder import Recorder
from tests.simulation.stack.injectors.members import with_changes
from tests.simulation.stack.plan import StackPlan
from tests.simulation.stack.tier import LeasesTier, ShardsTier, TxnsTier
from tests.simulation.stack.withholding import Withholding
from tests.simulation.tier import Outcome

SPLITS_MAX = 5
"""Every change moves every shard, so runs have fewer shards and half the load of the other tiers to stay cheap."""

_TIERS = ShardsTier(), Withholding(TxnsTier()), Withholding(LeasesTier())


class MembersTier:
    """Seeds use the plans and workloads of the tiers `shards`, `txns` and `leases` in turn."""

    name = "members"
    faults = frozenset().union(*(tier.faults for tier in _TIERS))

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw the other tier's plan and add the changes. One plan in 8 has no other faults except splits."""
        plan = _TIERS[seed % len(_TIERS)].draw(seed, always)
        splits = [each for each in plan.injections if each.fault is Fault.SPLIT]
        if seed % 8 == 1 and not always:
            plan = replace(plan, lasting=frozenset(), injections=tuple(splits))
        dropped = plan.random("fewer splits").sample(splits, max(0, len(splits) - SPLITS_MAX))
        injections = tuple(each for each in plan.injections if each not in dropped)
        return with_changes(replace(plan, injections=injections, operations_per_s=plan.operations_per_s / 2))

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        return _TIERS[plan.seed % len(_TIERS)].run(plan, recorder)
