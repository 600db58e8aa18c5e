"""Divides the deep and the long tier between `.ci/run` and `.ci/release`. `DESIGN.md` explains the rules."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

import pytest

from tests.stored_times import shared_fixtures
from tests.tiers import Tier, by_function, quick_sample, tier_of


class Limits(NamedTuple):
    """The time that CI spends on a deep test function without a marker."""

    function_seconds: float
    """CI runs as many cases as fit into this time, but at least one with each value of each parameter."""
    case_seconds: float
    """CI runs no case, and sets up no shared fixture, that takes longer than this."""


USUAL_LIMITS = Limits(2.0, 2.5)
CORE_FOLDERS = (
    "server/routing/coordination",
    "server/replica/disk",
    "server/replica/driver",
    "server/replica/shard",
    "server/rules/machine",
    "server/rules/membership",
    "server/rules/paxos",
    "upgrade",
)
DURABILITY_FOLDERS = (
    "client/backup",
    "server/node",
    "server/rules/commands",
    "server/services/hosting",
    "server/services/recovery",
    "simulation",
)
LIMITS = dict.fromkeys(CORE_FOLDERS, Limits(4.0, 10.0)) | dict.fromkeys(DURABILITY_FOLDERS, Limits(2.0, 5.0))
"""A fault in the code that these folders test can lose data, so they get more time."""

SEED = "seed"
"""The name of the only parameter whose values are interchangeable."""


class Check(StrEnum):
    """The tests of `make test-ci` and of `make test-release`. Each test outside the quick tier is in exactly one."""

    CI = "ci"
    RELEASE = "release"


def select(items: Sequence[pytest.Item], check: Check, seconds: Mapping[str, float]) -> set[pytest.Item]:
    """Return those of `items` that `check` runs. `seconds` has the stored times of the functions and the fixtures."""
    slower = [item for item in items if tier_of(item) is not Tier.QUICK]
    eligible = [item for item in slower if not item.get_closest_marker("release")]
    in_ci = {item for item in eligible if item.get_closest_marker("ci")}
    set_up_anyway = {fixture for item in in_ci for fixture in shared_fixtures(item)}

    candidates = [item for item in eligible if item not in in_ci and tier_of(item) is Tier.DEEP]
    in_quick_tier = quick_sample(items)
    for function, cases in by_function(candidates).items():
        of_folders = (limits for folder, limits in LIMITS.items() if function.startswith(f"tests/{folder}/"))
        limits = next(of_folders, USUAL_LIMITS)

        # A function or a fixture without a stored time is new, and new code has the most bugs. It counts as free.
        parts = {function} | (shared_fixtures(cases[0]) - set_up_anyway)
        if any(seconds.get(part, 0.0) > limits.case_seconds for part in parts):
            continue
        if _is_scaled(cases[0]):
            in_ci.update(_other_cases(cases, in_quick_tier))
        else:
            in_ci.update(_sample(cases, seconds.get(function, 0.0), limits.function_seconds))

    return in_ci if check is Check.CI else set(slower) - in_ci


def _is_scaled(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in ("scaled", "hypothesis"))


def _other_cases(cases: Sequence[pytest.Item], in_quick_tier: Collection[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases of a scaled function that differ by more than a seed from each other and from the quick tier."""
    covered = {_distinguishing_values(case) for case in cases if case in in_quick_tier}
    for case in cases:
        values = _distinguishing_values(case)
        if values not in covered:
            covered.add(values)
            yield case


def _sample(cases: Sequence[pytest.Item], case_seconds: float, seconds_max: float) -> Collection[pytest.Item]:
    """Return the cases of a function that fit into a time, and further ones until each parameter value occurs."""
    if len(cases) * case_seconds <= seconds_max:
        return cases

    # The cases are evenly spaced. They include the last one, which is the newest release or the largest size.
    count = max(1, int(seconds_max / case_seconds))
    chosen = [cases[-1 - number * len(cases) // count] for number in range(count)]

    values = {case: _distinguishing_values(case) for case in cases}
    missing = set().union(*values.values()).difference(*(values[case] for case in chosen))
    while missing:
        best = max(cases, key=lambda case: len(values[case] & missing))
        chosen.append(best)
        missing -= values[best]
    return chosen


def _distinguishing_values(case: pytest.Item) -> frozenset[tuple[str, str]]:
    """Return the name and the value of each parameter except the seed. A value is text, because it may be mutable."""
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    return frozenset((name, repr(value)) for name, value in parameters.items() if name != SEED)
