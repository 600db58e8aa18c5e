"""The `members` tier: every plan changes the membership, while shards are split.

Every change moves every shard, so the plans have fewer shards and less load than those of the other tiers.
"""

from dataclasses import replace

from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.recorder import Recorder
from tests.simulation.stack.injectors.members import with_changes
from tests.simulation.stack.injectors.slow_copies import with_slow_copies
from tests.simulation.stack.injectors.withheld_plans import Withholding
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.plan import LASTING, StackPlan, with_access_control
from tests.simulation.stack.tiers.stack import LeasesTier, ShardsTier, TxnsTier
from tests.simulation.tier import Outcome

SPLITS_MAX = 5

DENSE_S, DENSE_FROM_S = 9.0, 1.5
"""The duration of the faults in a dense plan, and their start. The first node directory is usually stored by then."""
DENSE_FAULTS = (
    Fault.CRASH, Fault.CRASH_ALL, Fault.CRASH_AT_BOUNDARY, Fault.PAUSE, Fault.PARTITION, Fault.ASYMMETRIC, Fault.RING,
    Fault.FLICKER, Fault.REPLAY, Fault.LOST_STORE, Fault.DECAY, Fault.STORE_DECAY, Fault.TRUNCATION, Fault.WIPED_DISK,
    Fault.STALE_DISK, Fault.STRAY_WRITE, Fault.TORN_WRITE, Fault.IO_ERROR, Fault.DISK_FULL, Fault.SLOW_SYNC,
)  # fmt: skip
DENSE_CONDITIONS = {
    Fault.SHORT_LOG: 0.6,
    Fault.POWER_LOSS: 0.6,
    Fault.LOSS: 0.15,
    Fault.REORDER: 0.15,
    Fault.DELAY: 0.15,
}
"""The lasting conditions of dense plans, with their probabilities."""

_TIERS = ShardsTier(), Withholding(TxnsTier()), Withholding(LeasesTier())


class MembersTier:
    """Seeds use the workloads of the tiers `shards`, `txns` and `leases` in turn."""

    name = "members"
    faults = frozenset({Fault.SLOW_COPY}).union(*(tier.faults for tier in _TIERS))

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        return with_slow_copies(self._draw(seed, always - {Fault.SLOW_COPY}), always)

    def _draw(self, seed: int, always: frozenset[Fault]) -> StackPlan:
        """Draw a dense plan for half of the seeds, and for the others add changes to the plan of the other tier."""
        if seed // len(_TIERS) % 2 == 0:
            return with_access_control(dense_plan(seed, always))
        plan = with_fewer_splits(_TIERS[seed % len(_TIERS)].draw(seed, always))
        return with_access_control(with_changes(replace(plan, operations_per_s=plan.operations_per_s / 2)))

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        return _TIERS[plan.seed % len(_TIERS)].run(plan, recorder)


def with_fewer_splits(plan: StackPlan) -> StackPlan:
    """Return the plan with at most `SPLITS_MAX` of its splits."""
    splits = [each for each in plan.injections if each.fault is Fault.SPLIT]
    dropped = plan.random("fewer splits").sample(splits, max(0, len(splits) - SPLITS_MAX))
    return replace(plan, injections=tuple(each for each in plan.injections if each not in dropped))


def dense_plan(seed: int, always: frozenset[Fault]) -> StackPlan:
    """Return a short plan with a small load, a change every second, and frequent crashes, partitions or damage."""
    plan = stack_plan.draw(seed)
    random = plan.random("dense")
    faults = always.union(random.sample(DENSE_FAULTS, random.randint(2, 4)))
    faults |= {fault for fault, share in DENSE_CONDITIONS.items() if random.random() < share}
    intervals_s = dict.fromkeys(faults - LASTING, random.choice((1.5, 3.0))) | {Fault.SPLIT: 5.0, Fault.MEMBERSHIP: 1.0}
    drawn = [each for fault, mean_s in intervals_s.items() for each in draw_injections(seed, {fault}, mean_s, DENSE_S)]
    drawn.sort(key=lambda each: each.at_s)
    return replace(
        plan,
        members=random.choice((1, 3, 3, 3, 3)),
        duration_s=DENSE_FROM_S + DENSE_S,
        lasting=faults & LASTING,
        injections=tuple(replace(each, number=n, at_s=DENSE_FROM_S + each.at_s) for n, each in enumerate(drawn, 1)),
        operations_per_s=5.0,
        clients=1,
    )
