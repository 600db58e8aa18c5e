"""Divides the deep and the long tier between `.ci/run` and `.ci/release`. `DESIGN.md` explains the rules."""

from collections.abc import Mapping, Sequence
from enum import StrEnum

import pytest

from tests.tiers import Tier, by_function, tier_of

FUNCTION_SECONDS_MAX = 2.0
"""CI runs as many cases of a deep test function as fit into this time, and at least one."""

CASE_SECONDS_MAX = 5.0
"""CI runs no case of a deep test function whose cases each take longer than this."""

CORE_FOLDERS = ("coordination", "disk", "driver", "machine", "membership", "paxos", "shard", "upgrade")
CORE_FACTOR = 2
"""A fault in the code that these folders test can lose data, so both limits are this many times higher for them."""


class Check(StrEnum):
    """The tests of `make test-ci` and of `make test-release`. Each test outside the quick tier is in exactly one."""

    CI = "ci"
    RELEASE = "release"


def select(items: Sequence[pytest.Item], check: Check, case_seconds: Mapping[str, float]) -> set[pytest.Item]:
    """Return those of `items` that `check` runs. `case_seconds` has the stored time of a case of each function."""
    slower = [item for item in items if tier_of(item) is not Tier.QUICK]
    in_ci = {item for item in slower if item.get_closest_marker("ci")}

    candidates = [item for item in slower if item not in in_ci and _is_divided_by_time(item)]
    for function, cases in by_function(candidates).items():
        count = cases_in_ci(function, len(cases), case_seconds.get(function))
        in_ci.update(evenly_spaced(cases, count))

    return in_ci if check is Check.CI else set(slower) - in_ci


def _is_divided_by_time(item: pytest.Item) -> bool:
    # The quick tier has already run a scaled test at a small size.
    is_for_release = any(item.get_closest_marker(name) for name in ("scaled", "hypothesis", "release"))
    return tier_of(item) is Tier.DEEP and not is_for_release


def cases_in_ci(function: str, cases: int, seconds: float | None) -> int:
    """Return how many cases of a deep test function CI runs, if each of them takes `seconds`."""
    # A function without a stored time is new, and new code has the most bugs.
    if seconds is None:
        return cases

    is_core = function.startswith(tuple(f"tests/{folder}/" for folder in CORE_FOLDERS))
    factor = CORE_FACTOR if is_core else 1
    if seconds > factor * CASE_SECONDS_MAX:
        return 0
    if cases * seconds <= factor * FUNCTION_SECONDS_MAX:
        return cases
    return max(1, int(factor * FUNCTION_SECONDS_MAX / seconds))


def evenly_spaced(cases: Sequence[pytest.Item], count: int) -> list[pytest.Item]:
    """Return `count` of the cases. They include the last one, which is the newest release or the largest size."""
    return [cases[-1 - number * len(cases) // count] for number in range(count)]
