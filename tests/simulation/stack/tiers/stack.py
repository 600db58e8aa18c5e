"""The `stack` tier and its variants, which run complete nodes, SDK clients and the network on virtual time."""

from dataclasses import replace
from typing import Any

from tests.simulation.faults import Fault
from tests.simulation.plan import Injection, draw_injections
from tests.simulation.recorder import Recorder
from tests.simulation.stack.injectors.members import with_changes
from tests.simulation.stack.injectors.outages import with_outages
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.plan import LASTING, SUDDEN, StackPlan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.workloads.cross_shard_transactions import TxnLoad
from tests.simulation.stack.workloads.key_value import Load
from tests.simulation.stack.workloads.leases import LeaseLoad
from tests.simulation.stack.workloads.locks import CLOCK_FAULTS, LockLoad
from tests.simulation.stack.workloads.shards import ShardLoad
from tests.simulation.tier import Outcome, conclude


class StackTier:
    """See `tests.simulation.tier.Tier`."""

    name = "stack"
    load: type[Any] = Load
    faults = LASTING | SUDDEN | {Fault.MEMBERSHIP}

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """For the liveness check, one plan in 8 has only long outages of nodes, and one in 16 of a link.

        One plan in 5 also changes the membership.
        """
        plan = stack_plan.draw(seed, always)
        if always:  # The plan is for a seeded bug, and must keep the faults that expose it.
            return with_changes(plan) if Fault.MEMBERSHIP in always else plan

        has_link_outages = seed % 16 == 3
        has_node_outages = seed % 8 == 7
        if has_link_outages or has_node_outages:
            plan = with_outages(plan, of_link=has_link_outages)
        return with_changes(plan) if seed % 5 == 4 else plan

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        run = Run(plan, recorder, self.load)
        return conclude(plan, run.timeline, run.trace, run.live)


class ShardsTier(StackTier):
    """The `stack` tier with continual shard splits."""

    name = "shards"
    load = ShardLoad
    faults = StackTier.faults | {Fault.SPLIT}

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        plan = super().draw(seed, always - {Fault.SPLIT})
        mean_interval_s = plan.random("splits").choice((0.7, 2.0, 6.0))
        splits = draw_injections(seed, {Fault.SPLIT}, mean_interval_s, plan.duration_s)

        merged = sorted((*plan.injections, *splits), key=lambda injection: (injection.at_s, injection.fault))
        injections = tuple(replace(injection, number=number) for number, injection in enumerate(merged, 1))
        return replace(plan, injections=injections)


class TxnsTier(ShardsTier):
    """The `shards` tier with a workload of cross-shard transactions."""

    name = "txns"
    load = TxnLoad


class UpgradingTxnsTier(TxnsTier):
    """The `txns` tier, in which some runs begin with nodes of the previous release."""

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan. One in four upgrades the previous release, and half of those also change the membership."""
        if always or seed % 4 != 1:
            return super().draw(seed, always)
        plan = super().draw(seed, frozenset({Fault.OLDER_RELEASE}))
        return with_changes(plan) if seed % 8 == 5 else plan


class LocksTier(StackTier):
    """The `stack` tier with the lock workload."""

    name = "locks"
    load = LockLoad

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan. Three in four do not distort clocks, because only then can all rules be checked."""
        plan = super().draw(seed, always)
        if seed % 4 == 0:
            return plan
        kept = tuple(injection for injection in plan.injections if injection.fault not in CLOCK_FAULTS)
        return replace(plan, injections=kept)


class LeasesTier(ShardsTier, LocksTier):
    """Combines `shards` and `locks`: shards are split while clients hold locks and leases."""

    name = "leases"
    load = LeaseLoad

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan. For L6, one in eight has only splits, and another only early splits and then overloads."""
        plan = super().draw(seed, always)
        if seed % 8 not in (1, 5) or always:
            return plan
        splits = tuple(injection for injection in plan.injections if injection.fault is Fault.SPLIT)
        plan = replace(plan, lasting=frozenset(), injections=splits)
        return plan if seed % 8 == 1 else _with_overloads(plan)


def _with_overloads(plan: StackPlan) -> StackPlan:
    """Replace the faults after the first seconds with overloads, the larger of which exceed the nodes' limit."""
    early = [injection for injection in plan.injections if injection.at_s < 3]
    first_number = max((injection.number for injection in early), default=0) + 1
    times_s = range(6, int(plan.duration_s) - 2, 5)
    overloads = [Injection(number, at_s, Fault.OVERLOAD) for number, at_s in enumerate(times_s, first_number)]
    return replace(plan, injections=(*early, *overloads), usual=replace(plan.usual, calls_in_flight_max=150))
