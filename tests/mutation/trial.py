"""Tests one mutant, first with the tests of its package and then with simulated clusters."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.mutation import clusters, hook, reach
from tests.mutation.reach import IMPORTS, Reach, callers_of
from tests.mutation.sample import PACKAGES, Mutant
from tests.repo.sources import ROOT

CLUSTERS = "tests/mutation/clusters.py"


class Verdict(StrEnum):
    """The stage that killed a mutant, if any."""

    TESTS = "tests"
    HANGS = "hangs"
    """A test of the short tier did not end."""
    LONG_TESTS = "long tier"
    SIMULATOR = "simulator"
    SURVIVED = "survived"


class FailsUnedited(Exception):
    """A test fails on the unmodified code, which would make every verdict meaningless."""


def record(tests: str, first_seed: int) -> list[Reach]:
    """Run a file or folder of tests without a mutant, and return the functions they call. Raises FailsUnedited."""
    with TemporaryDirectory() as folder:
        written = Path(folder, "reach.json")
        status, output = _run([tests], reach.__name__, {reach.VARIABLE: str(written)}, first_seed, Path(folder))
        if status:
            raise FailsUnedited(_failed(output))
        return reach.read(written)


def judge(mutant: Mutant, reached: Mapping[str, Sequence[Reach]], first_seed: int) -> tuple[Verdict, str]:
    """Return the verdict and the failing test. `reached` has the result of `record` for each file or folder."""
    of_package = next(package.tests for package in PACKAGES if package.name == mutant.package)
    of_tests = [reach for folder in of_package for reach in reached[folder]]
    stages = {
        Verdict.TESTS: [reach for reach in of_tests if not reach.is_long],
        Verdict.LONG_TESTS: [reach for reach in of_tests if reach.is_long or reach.test == IMPORTS],
        Verdict.SIMULATOR: reached[CLUSTERS],
    }
    for verdict, reaches in stages.items():
        if tests := callers_of(f"{mutant.file}:{mutant.edit.function}", reaches):
            status, output = _try(hook.Trial(mutant.file, mutant.edit, tests), first_seed)
            if status:
                return Verdict.HANGS if status < 0 and verdict is Verdict.TESTS else verdict, _failed(output)
    return Verdict.SURVIVED, ""


def _try(trial: hook.Trial, first_seed: int) -> tuple[int, str]:
    with TemporaryDirectory() as folder:
        stored = Path(folder, "trial.json")
        stored.write_text(json.dumps(asdict(trial)))
        files = list(dict.fromkeys(test.partition("::")[0] for test in trial.tests))
        return _run(files, hook.__name__, {hook.VARIABLE: str(stored)}, first_seed, Path(folder))


def _run(
    tests: Sequence[str], plugin: str, variables: Mapping[str, str], first_seed: int, folder: Path
) -> tuple[int, str]:
    """Run pytest and return its exit status, which is negative if a signal ended it, and its output."""
    command = (sys.executable, "-m", "pytest", "-v", "-x", "--tb=no", "-p", "no:cacheprovider", "-p", plugin)
    command += ("--timeout=0",)  # hook.py sets its own time limits, and needs SIGALRM for them.
    environment = {
        **os.environ,
        **variables,
        "PYTHONPATH": os.pathsep.join(str(ROOT / each) for each in ("", "client", "server")),
        "PYTHONHASHSEED": "1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # Autoloading is half of pytest's startup time.
        clusters.FIRST: str(first_seed),
    }
    output_path = folder / "output"  # A pipe could be held open by processes that outlive the tests.
    with output_path.open("w") as output:
        process = subprocess.Popen(
            [*command, f"--basetemp={folder}/tests", "-m", "not fuzz and not e2e", *tests],
            cwd=ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
        status = process.wait()
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    return status, output_path.read_text(errors="replace")


def _failed(output: str) -> str:
    """Return the test that failed or ran last, or else the last line of the output."""
    named = re.findall(r"^(?:FAILED |ERROR )?(tests/\S+)", output, re.MULTILINE)
    return named[-1] if named else output.strip().rpartition("\n")[2]
