"""The `functions` tier: transaction functions read at replaced leaders, under all faults and while shards are split."""

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.stack.tiers.members import with_fewer_splits
from tests.simulation.stack.tiers.plan import StackPlan, with_access_control
from tests.simulation.stack.tiers.stack import ShardsTier
from tests.simulation.stack.workloads.functions import FunctionLoad

MEAN_INTERVAL_S = 6.0


class FunctionsTier(ShardsTier):
    """See `tests.simulation.tier.Tier`."""

    name = "functions"
    load = FunctionLoad
    faults = ShardsTier.faults | {Fault.REPLACED_LEADER}

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan of the `shards` tier, and add replaced leaders.

        Every second plan keeps only its splits, because other faults often prevent the next leader from writing.
        """
        plan = with_fewer_splits(super().draw(seed, always - {Fault.REPLACED_LEADER}))
        if seed % 2 == 0 and not always:
            splits = tuple(each for each in plan.injections if each.fault is Fault.SPLIT)
            plan = replace(plan, members=3, lasting=frozenset(), injections=splits)

        last = max((each.number for each in plan.injections), default=0)
        drawn = draw_injections(seed, {Fault.REPLACED_LEADER}, MEAN_INTERVAL_S, plan.duration_s)
        added = (replace(each, number=last + each.number) for each in drawn)
        injections = tuple(sorted((*plan.injections, *added), key=lambda each: each.at_s))
        return with_access_control(replace(plan, clients=4, injections=injections))
