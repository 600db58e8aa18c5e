"""The `placement` tier: each shard is on three of five to seven nodes, and replicas move while shards are split.

Nodes count as dead after a few seconds, so ordinary crashes and partitions start repairs, which balancing then undoes.
"""

from collections.abc import Mapping
from dataclasses import replace

from ostraka_server.base.config import Placement
from tests.simulation.faults import Fault
from tests.simulation.plan import Injection, draw_injections
from tests.simulation.recorder import Recorder
from tests.simulation.stack.injectors.outages import with_outages
from tests.simulation.stack.injectors.slow_copies import with_slow_copies
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.members import DENSE_CONDITIONS, DENSE_FAULTS
from tests.simulation.stack.tiers.plan import LASTING, SUDDEN, StackPlan, with_access_control
from tests.simulation.stack.tiers.stack import LeasesTier, ShardsTier, TxnsTier
from tests.simulation.stack.tiers.watches import WatchesTier, for_watches
from tests.simulation.tier import Outcome

FROM_S, FAULTS_S = 3.2, 10.0
"""The start of the faults and their duration. By then, the first shards usually have three voters."""
FIRST_SPLITS_S = 2.0, 2.3
"""Every plan has these splits, so that there are several shards to place."""
INTERVALS_S = {Fault.MOVE: (0.5, 1.5), Fault.SPLIT: (3.0, 8.0), Fault.DRAIN: (3.0, 20.0), Fault.MEMBERSHIP: (3.0, 20.0)}
"""The mean intervals of the operators' actions, among which each plan chooses."""
DEAD_AFTER_MS = 0, 1500, 1500, 4000

_WATCHES = WatchesTier()
_TIERS = ShardsTier(), TxnsTier(), LeasesTier(), _WATCHES


class PlacementTier:
    """Seeds use the workloads of the tiers `shards`, `txns`, `leases` and `watches` in turn."""

    name = "placement"
    faults = LASTING | SUDDEN | {Fault.WITHHELD, Fault.SLOW_COPY, *INTERVALS_S}

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        return with_slow_copies(self._draw(seed, always - {Fault.SLOW_COPY}), always)

    def _draw(self, seed: int, always: frozenset[Fault]) -> StackPlan:
        """Draw long outages for one plan in 7. Of the others, half have frequent faults, and half have any kind."""
        plan = stack_plan.draw(seed, always & (LASTING | SUDDEN))
        random = plan.random("placement")
        if seed % 7 == 6 and not always:
            plan = with_outages(plan)
        elif random.random() < 0.5:
            faults = always.union(random.sample(DENSE_FAULTS, random.randint(2, 4)))
            faults |= {fault for fault, share in DENSE_CONDITIONS.items() if random.random() < share}
            plan = _with_faults(plan, faults, random.choice((1.5, 3.0)))
        else:
            plan = _with_faults(plan, always | plan.faults | {random.choice((Fault.CRASH, Fault.WITHHELD))}, 4.0)
        plan = _with_actions(plan, {fault: random.choice(each) for fault, each in INTERVALS_S.items()})
        plan = with_access_control(replace(plan, operations_per_s=6.0, clients=2, keys=random.choice((8, 30))))
        return replace(
            for_watches(plan) if _TIERS[seed % len(_TIERS)] is _WATCHES else plan,
            members=random.choice((5, 6, 6, 7)),
            zones=random.choice((0, 0, 2, 3)),
            has_old_sdks=True,
            conditions_from_s=FROM_S,
            placement=Placement(replicas=3, dead_after_ms=random.choice(DEAD_AFTER_MS)),
        )

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        return _TIERS[plan.seed % len(_TIERS)].run(plan, recorder)


def _with_faults(plan: StackPlan, faults: frozenset[Fault], interval_s: float) -> StackPlan:
    drawn = draw_injections(plan.seed, faults - LASTING - INTERVALS_S.keys(), interval_s, FAULTS_S)
    injections = tuple(replace(each, at_s=FROM_S + each.at_s) for each in drawn)
    return replace(plan, duration_s=FROM_S + FAULTS_S, lasting=faults & LASTING, injections=injections)


def _with_actions(plan: StackPlan, intervals_s: Mapping[Fault, float]) -> StackPlan:
    """Add the first splits and the operators' actions, and number all injections in the order of their times."""
    timed = [(each.at_s, each.fault) for each in plan.injections] + [(at_s, Fault.SPLIT) for at_s in FIRST_SPLITS_S]
    for fault, interval_s in intervals_s.items():
        drawn = draw_injections(plan.seed, {fault}, interval_s, plan.duration_s - FROM_S)
        timed += [(FROM_S + each.at_s, fault) for each in drawn]
    return replace(plan, injections=tuple(Injection(number, *each) for number, each in enumerate(sorted(timed), 1)))
