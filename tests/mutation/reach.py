"""A pytest plugin that records which functions each test calls, and how long the test takes.

A mutant needs only the tests that call its function, so most mutants are tested in 1 to 2 seconds.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from inspect import CO_NEWLOCALS
from itertools import pairwise
from pathlib import Path
from time import perf_counter
from types import CodeType, FrameType

import pytest

from tests.repo.sources import ROOT, SHIPPED

VARIABLE = "OSTRAKA_REACH"
"""The environment variable that passes the path of the output file to the test process."""

IMPORTS = ""
"""The pseudo test id for calls that are made before the first test. They can affect all tests."""


@dataclass(frozen=True, slots=True)
class Reach:
    """The functions that a test calls, as `file:function`. A nested function counts as its enclosing function."""

    test: str
    seconds: float
    functions: frozenset[str]
    is_long: bool = False
    """Whether the test belongs to the long tier."""


def read(path: Path) -> list[Reach]:
    """Load the file that the plugin wrote."""
    stored = json.loads(path.read_text())
    return [Reach(test, seconds, frozenset(functions), is_long) for test, seconds, functions, is_long in stored]


def callers_of(function: str, reaches: Iterable[Reach]) -> list[str]:
    """Return the tests that can detect a change of `file:function`, fastest first."""
    reaches = sorted(reaches, key=lambda reach: reach.seconds)
    always = any(reach.test == IMPORTS and function in reach.functions for reach in reaches)
    return [reach.test for reach in reaches if reach.test != IMPORTS and (always or function in reach.functions)]


def pytest_configure(config: pytest.Config) -> None:
    """Start recording before any test is imported."""
    config.pluginmanager.register(_Recorder(Path(os.environ[VARIABLE])))


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._runs = list[tuple[str, float, set[CodeType]]]()
        self._long = set[str]()
        self._begin(IMPORTS)
        threading.settrace(self._notice)
        sys.settrace(self._notice)

    def _begin(self, test: str) -> None:
        self._called = set[CodeType]()
        self._runs.append((test, perf_counter(), self._called))

    def _notice(self, frame: FrameType, event: str, argument: object) -> None:
        """Record a call. Returning None disables tracing within the called function."""
        self._called.add(frame.f_code)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._long = {item.nodeid for item in session.items if item.get_closest_marker("long")}

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._begin(nodeid)

    def pytest_sessionfinish(self) -> None:
        sys.settrace(None)
        self._begin("")  # Marks the end of the last test.
        written = [
            (test, after - began, _names(called), test in self._long)
            for (test, began, called), (_, after, _) in pairwise(self._runs)
        ]
        self._path.write_text(json.dumps(written))


FOLDERS = tuple(f"{ROOT / folder}/" for folder in SHIPPED)


def _names(called: set[CodeType]) -> list[str]:
    return sorted({_name(code) for code in called if code.co_flags & CO_NEWLOCALS} - {""})


def _name(code: CodeType) -> str:
    """Return `file:function`, or an empty string for code outside the product."""
    if not code.co_filename.startswith(FOLDERS):
        return ""
    return f"{Path(code.co_filename).relative_to(ROOT)}:{code.co_qualname.partition('.<locals>')[0]}"
