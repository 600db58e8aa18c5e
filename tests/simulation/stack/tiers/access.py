"""The `access` tier: permissions are granted and revoked, and tokens expire, under traffic and all faults."""

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.recorder import Recorder
from tests.simulation.stack.tiers.members import dense_plan, with_fewer_splits
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.tiers.stack import ShardsTier
from tests.simulation.stack.workloads.access import AccessLoad, prepare
from tests.simulation.tier import Outcome, conclude

EXCLUDED = frozenset({Fault.OLDER_RELEASE, Fault.TINY_LIMITS})
"""Access control needs a finished upgrade, and the users' streams and long polls would exhaust the tiny limits."""

_SHARDS = ShardsTier()


class AccessTier:
    """See `tests.simulation.tier.Tier`."""

    name = "access"
    faults = _SHARDS.faults - EXCLUDED

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a dense plan of the `members` tier for one seed in three, and otherwise a plan of the `shards` tier."""
        plan = dense_plan(seed, always) if seed % 3 == 2 else with_fewer_splits(_SHARDS.draw(seed, always))
        return replace(
            plan,
            lasting=plan.lasting - EXCLUDED,
            injections=tuple(each for each in plan.injections if each.fault not in EXCLUDED),
            operations_per_s=plan.random("access").uniform(3, 8),
            clients=min(plan.clients, 2),
        )

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        run = Run(plan, recorder, AccessLoad, prepare)
        return conclude(plan, run.timeline, run.trace, run.live)
