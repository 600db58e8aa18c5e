"""The stored time of each test function in the deep and the long tier, and the pytest plugin that updates it."""

import json
import re
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path

import pytest

from tests.tiers import function_of

FILE = Path("tests/times.json")
"""Has the mean time of a case of each function, in seconds and with its fixtures. It is relative to pytest's root."""

SECONDS_MIN = 0.01
TOLERANCE = 1.5
"""A stored time is replaced only if it is wrong by this factor, so that noise does not change the file."""


def load(root: Path) -> dict[str, float]:
    """Return the stored time of a case of each function."""
    file = root / FILE
    return json.loads(file.read_text()) if file.exists() else {}


def merged(stored: dict[str, float], measured: dict[str, float]) -> dict[str, float]:
    """Return the stored times, with the measured ones that are new or clearly different."""
    times = dict(stored)
    for function, seconds in measured.items():
        rounded = max(SECONDS_MIN, float(f"{seconds:.2g}"))
        previous = stored.get(function)
        if previous is None or not previous / TOLERANCE <= rounded <= previous * TOLERANCE:
            times[function] = rounded
    return times


def store(root: Path, measured: dict[str, float]) -> None:
    """Merge the measured times into the file, and remove the functions that no longer exist."""

    @cache
    def names_in(module: str) -> set[str]:
        file = root / module
        return set(re.findall(r"\btest_\w+", file.read_text())) if file.exists() else set()

    times = {
        function: seconds
        for function, seconds in merged(load(root), measured).items()
        if function.rpartition("::")[2] in names_in(function.partition("::")[0])
    }
    (root / FILE).write_text(json.dumps(times, indent=0, sort_keys=True) + "\n")


class StoreTimes:
    """Stores the times of a run when it ends. The option `--store-times` enables it."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._seconds: dict[str, float] = defaultdict(float)
        self._cases: Counter[str] = Counter()
        self._incomplete: set[str] = set()
        """The functions with a failed or skipped case, whose time says nothing about a passing run."""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function = function_of(report.nodeid)
        self._seconds[function] += report.duration
        if report.when == "call":
            self._cases[function] += 1
        if not report.passed:
            self._incomplete.add(function)

    def pytest_sessionfinish(self) -> None:
        complete = self._cases.keys() - self._incomplete
        store(self._root, {function: self._seconds[function] / self._cases[function] for function in complete})
