"""The two tiers of tests. `make test-long` runs the tests that have the marker `long`, and `make test` all others."""

from collections.abc import Iterable

import pytest

SLOW_FOLDERS = ("deploy", "e2e", "upgrade", "testing", "etcd", "simulation")
"""The folders whose files take longest, in the order in which they start."""

short_test: str | None = None
"""The id of the running test, if it belongs to the short tier. `conftest.py` sets it."""


def short_and_long(short: Iterable[object], long: Iterable[object]) -> list[object]:
    """Return test parameters: the values of `short` for the short tier, and those of `long` for the long tier."""
    return [*short, *(pytest.param(value, marks=pytest.mark.long) for value in long)]


def require_long_tier(program: str) -> None:
    """Fail if a test of the short tier is about to use a program from Debian or conda-forge."""
    if short_test is not None:
        pytest.fail(
            f"{short_test} uses {program}, but `make test` may need only Python: mark it with `pytest.mark.long`"
        )


def start_order(item: pytest.Item) -> tuple[bool, int]:
    """Return the sort key of a test. Each file runs on one worker, so all tests of a file have the same key.

    Slow files start first, so that a run does not end with one of them running alone.
    """
    path = item.path.as_posix()
    is_first = item.get_closest_marker("first") is not None
    ranks = (rank for rank, folder in enumerate(SLOW_FOLDERS) if f"/tests/{folder}/" in path)
    return not is_first, next(ranks, len(SLOW_FOLDERS))
