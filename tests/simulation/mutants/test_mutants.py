"""Every seeded bug still applies to the code. `make mutants` searches for the seeds that detect them."""

import inspect
import pkgutil
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from ostraka_server.rules.paxos.replica import Replica
from tests.simulation.mutants.hunt import CRASHES_MAX, Kill
from tests.simulation.mutants.registry import MUTANTS, PENDING
from tests.simulation.mutants.score import GOALS, Verdict, judge, published, render
from tests.simulation.tiers import TIERS


def targets(patcher: Any) -> list[object]:
    """Return the objects that a patch replaces. Raises AttributeError or KeyError if one no longer exists."""
    if not isinstance(patcher, patch.dict):
        return [getattr(patcher.getter(), patcher.attribute)]
    table: Any = patcher.in_dict
    table = pkgutil.resolve_name(table) if isinstance(table, str) else table
    return [table[key] for key in patcher.values]


@pytest.mark.scaled
@pytest.mark.parametrize("name", MUTANTS)
def test_a_seeded_bug_replaces_existing_code_and_restores_it(name: str) -> None:
    mutant = MUTANTS[name]
    patches = list(mutant.patches())
    before = [targets(each) for each in patches]
    assert patches
    with mutant.alive():
        assert all(targets(each) != original for each, original in zip(patches, before, strict=True))
    assert [targets(each) for each in patches] == before
    assert mutant.faults <= TIERS[mutant.tier].faults


@pytest.mark.scaled
@pytest.mark.parametrize("name", MUTANTS)
def test_a_seeded_bug_accepts_the_arguments_of_the_function_that_it_replaces(name: str) -> None:
    for patcher in MUTANTS[name].patches():
        originals = targets(patcher)
        with patcher:
            for original, bug in zip(originals, targets(patcher), strict=True):
                if inspect.isfunction(original) and inspect.isfunction(bug):
                    assert accepts_all_arguments(bug, original), f"update the patch of {original.__qualname__}"


def accepts_all_arguments(bug: Any, original: Any) -> bool:
    parameters = inspect.signature(original).parameters.values()
    positional = [None for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        inspect.signature(bug).bind(*positional, **keywords)
    except TypeError:
        return False
    return True


def test_every_numbered_bug_is_either_seeded_or_pending() -> None:
    numbers = {mutant.number for mutant in MUTANTS.values() if mutant.number}
    assert numbers | PENDING.keys() == set(range(1, GOALS + 1))
    assert not numbers & PENDING.keys()


def test_the_report_counts_only_the_bugs_that_a_seed_detects() -> None:
    found, missed = Kill("nonce constant", 13, "P10", 500.0, ()), Kill("hole not filled", None, "", 900.0, ())
    report = render(published([Verdict(found, wall_s=1.0), Verdict(missed, wall_s=2.0)]))
    assert "1 of 2 seeded bugs killed; of the 24 goals 1, " in report
    assert "| 11 | nonce constant | killed | P10 | 13 | 500 |" in report
    assert "| 9 | hole not filled | NOT FOUND |" in report


@pytest.mark.deep
def test_a_bug_whose_patch_no_longer_fits_the_code_is_reported_as_crashing(monkeypatch: pytest.MonkeyPatch) -> None:
    outdated = replace(MUTANTS["nonce constant"], patches=lambda: [patch.object(Replica, "tick", lambda self: None)])
    monkeypatch.setitem(MUTANTS, "nonce constant", outdated)
    verdict = judge("nonce constant", range(200))
    assert (verdict.text, len(verdict.kill.others)) == ("CRASHES", CRASHES_MAX)
