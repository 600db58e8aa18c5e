"""The `recipes` tier: the SDK's recipes under all faults, while shards are split within their keys."""

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.recorder import Recorder
from tests.simulation.stack.tiers.members import with_fewer_splits
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.tiers.stack import LocksTier, ShardsTier
from tests.simulation.stack.workloads.recipes.load import RecipeLoad
from tests.simulation.stack.workloads.recipes.permits import recording_joins
from tests.simulation.tier import Outcome


class RecipesTier(ShardsTier, LocksTier):
    """See `tests.simulation.tier.Tier`."""

    name = "recipes"
    load = RecipeLoad

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan of the `shards` tier. As in the `locks` tier, only one plan in four may distort clocks."""
        plan = with_fewer_splits(super().draw(seed, always))
        return replace(plan, members=plan.members if seed % 4 == 1 else min(plan.members, 3))

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        with recording_joins():
            return super().run(plan, recorder)
