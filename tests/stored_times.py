"""The stored times of the deep and the long tier, and the pytest plugins that update them.

A stored time must not depend on which tests have run before. The setup of a shared fixture therefore has a time of its
own, and a cached result is computed again for each function that uses it.
"""

import json
import re
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.tiers import function_of

FILE = Path("tests/times.json")
"""Has the mean seconds of a case of each function, and of a shared fixture's setup. It is relative to pytest's root."""

SECONDS_MIN = 0.01
TOLERANCE = 1.5
"""A stored time is replaced only if it is wrong by this factor, so that noise does not change the file."""

_CACHED_FUNCTION = type(cache(len))


def shared_fixtures(item: pytest.Item) -> set[str]:
    """Return the ids of the fixtures that a test uses, directly or indirectly, and that outlive it."""
    definitions = item._fixtureinfo.name2fixturedefs.values() if isinstance(item, pytest.Function) else ()
    ids = (_shared_id(fixture, item.config.rootpath) for overrides in definitions for fixture in overrides)
    return set(filter(None, ids))


def _shared_id(fixture: pytest.FixtureDef[Any], root: Path) -> str | None:
    """Return the file and the function of a fixture, or None if it is not shared or not part of the project's tests."""
    if fixture.scope == "function":
        return None
    file = Path(fixture.func.__code__.co_filename)
    if not file.is_relative_to(root) or not file.name.startswith(("test_", "conftest")):
        return None
    return f"{file.relative_to(root).as_posix()}::{fixture.func.__name__}"


def load(root: Path) -> dict[str, float]:
    """Return the stored time of a case of each function, and of the setup of each shared fixture."""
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
        return set(re.findall(r"\w+", file.read_text())) if file.exists() else set()

    times = {
        function: seconds
        for function, seconds in merged(load(root), measured).items()
        if function.rpartition("::")[2] in names_in(function.partition("::")[0])
    }
    (root / FILE).write_text(json.dumps(times, indent=0, sort_keys=True) + "\n")


class SeparateSharedWork:
    """Keeps a test's time free of work for other tests. It runs in the process that runs the tests."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._function = ""
        self._setup_seconds: dict[str, float] = {}
        """The shared fixtures that have been set up since the last report."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if function_of(item.nodeid) != self._function:
            self._function = function_of(item.nodeid)
            _clear_caches(item)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        began = time.perf_counter()
        value = yield
        if fixture := _shared_id(fixturedef, self._root):
            self._setup_seconds[fixture] = time.perf_counter() - began
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        # An attribute of a report reaches the process that stores the times.
        vars(report)["shared_setup_seconds"] = self._setup_seconds
        self._setup_seconds = {}
        return report


def _clear_caches(item: pytest.Item) -> None:
    """Clear the `functools` caches of the test code's functions that the module of a test defines or imports."""
    module = item.getparent(pytest.Module)
    assert module is not None
    for value in list(vars(module.obj).values()):
        if isinstance(value, _CACHED_FUNCTION) and _is_test_code(value.__module__):
            value.cache_clear()


def _is_test_code(module: str) -> bool:
    return module.startswith(("tests.", "test_"))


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
        shared: dict[str, float] = getattr(report, "shared_setup_seconds", {})
        for fixture, seconds in shared.items():
            self._seconds[fixture] += seconds
            self._cases[fixture] += 1

        self._seconds[function] += report.duration - sum(shared.values())
        if report.when == "call":
            self._cases[function] += 1
        if not report.passed:
            self._incomplete.add(function)

    def pytest_sessionfinish(self) -> None:
        complete = self._cases.keys() - self._incomplete
        store(self._root, {function: self._seconds[function] / self._cases[function] for function in complete})
