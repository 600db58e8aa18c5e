"""A pytest plugin that runs tests with one mutated module, and ends tests that hang.

The module's source is edited and compiled in memory, ignoring any cached bytecode. No file is changed.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any

import pytest
from hypothesis import Phase, settings

from tests.mutation.operators import Edit
from tests.repo.sources import ROOT

VARIABLE = "OSTRAKA_TRIAL"
"""The environment variable that passes the path of the trial's file to the test process."""
CPU_S, REAL_S = 20.0, 60.0
"""The time limits for one test. The slowest test takes 8 s."""
MEMORY_BYTES = 8 << 30


@dataclass(frozen=True, slots=True)
class Trial:
    """The source file to mutate, the edit, and the ids of the tests in the order in which they run."""

    file: str
    edit: Edit
    tests: list[str]

    @classmethod
    def read(cls, path: Path) -> Trial:
        """Load a trial from a JSON file."""
        stored = json.loads(path.read_text())
        return cls(stored["file"], Edit(**stored["edit"]), stored["tests"])


class EditedModule(MetaPathFinder):
    """Finds one module, and loads it with the edit."""

    def __init__(self, file: str, edit: Edit) -> None:
        self._name = ".".join(Path(file).with_suffix("").parts[1:]).removesuffix(".__init__")
        self._path = ROOT / file
        self._edit = edit

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        return spec_from_file_location(name, self._path, loader=_Loader(name, str(self._path), self._edit))


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, edit: Edit) -> None:
        super().__init__(name, path)
        self._edit = edit

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._edit.apply(Path(self.path).read_text()), self.path, "exec", dont_inherit=True)


def pytest_configure(config: pytest.Config) -> None:
    """Install the import hook and the limits before any test is imported."""
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    _limit_time()
    trial = Trial.read(Path(os.environ[VARIABLE]))
    sys.meta_path.insert(0, EditedModule(trial.file, trial.edit))
    config.pluginmanager.register(_Order(trial.tests))
    settings.register_profile("unshrunk", settings.get_profile("repeatable"), phases=(Phase.explicit, Phase.generate))
    settings.load_profile("unshrunk")  # The failure need not be minimal.


class _Order:
    def __init__(self, tests: list[str]) -> None:
        self._places = {test: place for place, test in enumerate(tests)}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = sorted((item for item in items if item.nodeid in self._places), key=self._place)

    def _place(self, item: pytest.Item) -> int:
        return self._places[item.nodeid]


def pytest_runtest_logstart() -> None:
    """Restart the time limits for each test."""
    _limit_time()


def _limit_time() -> None:
    """Set timers whose signals kill the process regardless of what it is doing."""
    signal.setitimer(signal.ITIMER_PROF, CPU_S)
    signal.setitimer(signal.ITIMER_REAL, REAL_S)
