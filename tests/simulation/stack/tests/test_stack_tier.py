"""Seeds of the `stack` tier pass and are repeatable in any process, and every fault class takes effect."""

from dataclasses import replace
from functools import cache

import pytest

from tests.simulation.diagram.recording import Recording
from tests.simulation.faults import Fault
from tests.simulation.plan import Injection, draw_injections
from tests.simulation.recorder import State
from tests.simulation.stack.helpers.scripted_plans import passing_run, scripted
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers.plan import LASTING, StackPlan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.tiers.stack import StackTier
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

TIER = StackTier()
SECONDS = 8.0
TRIES = 20
GROUP_COUNT = 12

NEEDS = {Fault.POWER_LOSS: {Fault.CRASH}, Fault.STALE_DISK: {Fault.SHORT_LOG}, Fault.LOST_STORE: {Fault.SHORT_LOG}}
"""The fault classes that have an effect only together with other classes."""
EFFECTS = {
    Fault.LOSS: "stall",
    Fault.IO_ERROR: "ended by its disk",
    Fault.LOST_STORE: "snapshot installed",
    Fault.WIPED_DISK: "data directory rejected",
}
"""The paths that a fault class must reach in addition to firing."""

GROUPS = [sorted(TIER.faults)[first::GROUP_COUNT] for first in range(GROUP_COUNT)]
"""Every class is in one group. The groups are small, so that no class crowds out another."""


def only(chosen: set[Fault], seed: int) -> StackPlan:
    """Return a plan with three nodes in which only these classes are injected, and often."""
    faults = chosen.union(*(NEEDS.get(fault, ()) for fault in chosen))
    plan = TIER.draw(seed)
    injections = draw_injections(seed, faults - LASTING, 0.7, SECONDS)
    return replace(plan, members=3, duration_s=SECONDS, lasting=frozenset(faults & LASTING), injections=injections)


@pytest.mark.scaled
@pytest.mark.parametrize("group", quick_and_deep(GROUPS[::2], GROUPS[1::2]), ids="+".join)
def test_every_fault_class_fires_and_breaks_nothing(group: list[Fault]) -> None:
    """An injection has no effect if the fault budget is used up, so the remaining classes get a run to themselves."""
    missing = set(group)
    for seed in range(TRIES):
        counts = passing_run(TIER, only(missing, seed)).counts
        missing = {fault for fault in missing if not (counts[fault] and counts[EFFECTS.get(fault, fault)])}
        if not missing:
            return
    pytest.fail(f"{sorted(missing)} did nothing in {TRIES} runs")


@pytest.mark.deep
def test_the_cluster_heals_without_a_node_that_falls_behind_the_truncated_log(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep_a_node_down(run: Run, scene: Scene) -> Host:
        scene.away = scene.cluster.followers[0]
        scene.away.kill()
        return scene.away

    monkeypatch.setattr(Run, "_hinder", keep_a_node_down)
    plan = scripted(TIER.draw(0), 2.0, lasting=frozenset({Fault.SHORT_LOG}), operations_per_s=30.0)
    plan = replace(plan, short=replace(plan.short, retain_entries=10))
    assert passing_run(TIER, plan).counts["healed with one node far behind"]


def with_all_faults(seed: int) -> StackPlan:
    """Return a short plan that may have every fault class, and certainly has a crash."""
    plan = TIER.draw(seed, TIER.faults)
    crash = Injection(len(plan.injections) + 1, 3.0, Fault.CRASH)
    return replace(plan, members=3, duration_s=6.0, injections=(*plan.injections, crash))


@cache
def digest(seed: int) -> str:
    return passing_run(TIER, with_all_faults(seed)).digest


@pytest.mark.deep
def test_different_seeds_are_different_runs() -> None:
    assert digest(2) != digest(1)


@pytest.mark.deep
def test_recording_does_not_change_a_run_and_captures_messages_and_leaders() -> None:
    recording = Recording()
    assert TIER.run(with_all_faults(1), recording).digest == digest(1)
    kinds = {arrow.kind for arrow in recording.arrows}
    assert {"Hello", "Prepare", "Accept", "Accepted", "Heartbeat", "put", "reply"} <= kinds
    assert {State.LEADS, State.DOWN} <= {span.state for span in recording.spans}
    assert {note.host for note in recording.notes if note.text.startswith("log ")} >= {1, 2, 3}


@pytest.mark.deep
def test_a_run_is_the_same_in_a_process_with_another_string_hash_seed() -> None:
    assert digest_in_subprocess(__name__, 1, "4711") == digest(1)
