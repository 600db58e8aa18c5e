"""Seeds of the `stack` tier pass and are repeatable in any process, and every fault class takes effect."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest

from tests.simulation.diagram.recording import Recording
from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.recorder import State
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.plan import LASTING, StackPlan
from tests.simulation.stack.tiers.stack import StackTier
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

TIER = StackTier()
SECONDS = 8.0
TRIES = 6
GROUP_COUNT = 12

NEEDS = {Fault.POWER_LOSS: {Fault.CRASH}, Fault.STALE_DISK: {Fault.SHORT_LOG}}
"""The fault classes that have an effect only together with other classes."""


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
    """A class that has not fired yet is tried again with the next seed."""
    missing = set(group)
    for seed in range(TRIES):
        outcome = TIER.run(only(missing, seed))
        assert outcome.failure is None, outcome.failure.detail
        missing = {fault for fault in missing if not outcome.counts[fault]}
        if not missing:
            return
    pytest.fail(f"{sorted(missing)} did nothing in {TRIES} seeds")


@pytest.mark.deep
def test_the_cluster_heals_without_a_node_that_falls_behind_the_truncated_log() -> None:
    """Few random plans end this way, so the campaign cannot require it."""
    for seed in range(20):
        outcome = TIER.run(only({Fault.SHORT_LOG}, seed))
        assert outcome.failure is None, outcome.failure.detail
        if outcome.counts["healed with one node far behind"]:
            return
    pytest.fail("no node fell behind in 20 seeds")


@cache
def digest(seed: int) -> str:
    """Return the event hash of a run with all fault classes."""
    outcome = TIER.run(replace(TIER.draw(seed, TIER.faults), members=3, duration_s=6.0))
    assert outcome.failure is None, outcome.failure.detail
    return outcome.digest


@pytest.mark.deep
def test_different_seeds_are_different_runs() -> None:
    assert digest(2) != digest(1)


@pytest.mark.deep
def test_recording_does_not_change_a_run_and_captures_messages_and_leaders() -> None:
    plan = replace(TIER.draw(1, TIER.faults), members=3, duration_s=6.0)
    recording = Recording()
    assert TIER.run(plan, recording).digest == digest(1)
    kinds = {arrow.kind for arrow in recording.arrows}
    assert {"Hello", "Prepare", "Accept", "Accepted", "Heartbeat", "put", "reply"} <= kinds
    assert {State.LEADS, State.DOWN} <= {span.state for span in recording.spans}
    assert {note.host for note in recording.notes if note.text.startswith("log ")} >= {1, 2, 3}


@pytest.mark.deep
def test_a_run_is_the_same_in_a_process_with_another_string_hash_seed() -> None:
    assert digest_in_subprocess(__name__, 1, "4711") == digest(1)
