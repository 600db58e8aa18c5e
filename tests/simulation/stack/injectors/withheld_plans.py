"""Adds withheld two-phase commit messages to the plans of a tier whose clients make cross-shard requests."""

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.recorder import Recorder
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.tiers.stack import ShardsTier
from tests.simulation.tier import Outcome

SHARE = 0.4
"""The share of the plans that have this fault."""
MEAN_INTERVAL_S = 2.0


class Withholding:
    """A tier with `Fault.WITHHELD` added to its faults. See `tests.simulation.tier.Tier`."""

    def __init__(self, tier: ShardsTier) -> None:
        self.name = tier.name
        self.faults = tier.faults | {Fault.WITHHELD}
        self._tier = tier

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw the tier's plan and add the fault. A plan that has only splits and overloads stays as it is."""
        plan = self._tier.draw(seed, always - {Fault.WITHHELD})
        is_drawn = plan.random("withheld").random() < SHARE and not plan.faults <= {Fault.SPLIT, Fault.OVERLOAD}
        if not is_drawn and Fault.WITHHELD not in always:
            return plan
        last = max((each.number for each in plan.injections), default=0)
        drawn = draw_injections(seed, {Fault.WITHHELD}, MEAN_INTERVAL_S, plan.duration_s)
        added = (replace(each, number=last + each.number) for each in drawn)
        return replace(plan, injections=tuple(sorted((*plan.injections, *added), key=lambda each: each.at_s)))

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        return self._tier.run(plan, recorder)
