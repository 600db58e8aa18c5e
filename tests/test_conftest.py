"""Tests of the rules for the whole test run: skips in CI, the tiers and timeouts."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

MODULES = {
    "by_a_call": "import pytest\ndef test_it(): pytest.skip('no tool')",
    "by_a_mark": "import pytest\n@pytest.mark.skipif(True, reason='no tool')\ndef test_it(): pass",
    "in_a_fixture": "import pytest\n@pytest.fixture\ndef tool(): pytest.skip('no tool')\ndef test_it(tool): pass",
    "as_a_module": "import pytest\npytest.skip('no tool', allow_module_level=True)",
    "expected_to_fail": "import pytest\n@pytest.mark.xfail\ndef test_it(): assert False",
    "good": "def test_it(): pass",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("ci", "outcome"),
    [("true", "1 failed, 1 passed, 1 xfailed, 3 errors"), ("", "1 passed, 4 skipped, 1 xfailed")],
    ids=["in CI", "elsewhere"],
)
def test_a_skipped_test_fails_in_ci(ci: str, outcome: str, tmp_path: Path) -> None:
    for name, module in MODULES.items():
        (tmp_path / f"test_{name}.py").write_text(module)
    isolation = ["-c", os.devnull, "--rootdir", str(tmp_path), "-p", "no:cacheprovider"]
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            *isolation,
            "-p",
            "tests.conftest",
            "--continue-on-collection-errors",
            tmp_path,
        ],
        env=os.environ | {"CI": ci},
        capture_output=True,
        text=True,
    )
    assert outcome in result.stdout


def _pytest(module: str, directory: Path, *options: str) -> str:
    """Run the tests in `module` in a separate pytest process that has this project's hooks. Return its output."""
    (directory / "test_it.py").write_text(module)
    isolation = ["-c", os.devnull, "--rootdir", str(directory), "-p", "no:cacheprovider", "-p", "tests.conftest"]
    command = [sys.executable, "-m", "pytest", *isolation, *options, str(directory)]
    return subprocess.run(command, capture_output=True, text=True).stdout


USES_A_PROGRAM = """
import pytest
from tests.e2e.harness import tool

def test_quick(): tool("sh")

@pytest.mark.deep
def test_deep(): tool("sh")

@pytest.mark.long
def test_long(): tool("sh")
"""


@pytest.mark.deep
def test_only_a_test_of_the_long_tier_may_use_another_program(tmp_path: Path) -> None:
    output = _pytest(USES_A_PROGRAM, tmp_path)
    assert "2 failed, 1 passed" in output
    assert "test_quick uses sh" in output


EVERY_KIND = """
import pytest
from hypothesis import given, strategies
from tests.tiers import scaled

def test_plain(): print("<plain>")

@pytest.mark.deep
def test_deep(): print("<deep>")

@pytest.mark.long
def test_long(): print("<long>")

@pytest.mark.e2e
@pytest.mark.parametrize("name", ["e2e", pytest.param("smoke", marks=pytest.mark.smoke)])
def test_e2e(name): print(f"<{name}>")

@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(14))
def test_scaled(seed): print(f"<steps_{scaled(70)}>")

@given(strategies.integers())
def test_property(number): print("<example>")
"""


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", {"plain": 1, "smoke": 1, "steps_10": 2, "example": 15}),
        ("deep", {"deep": 1, "steps_70": 14, "example": 100}),
        ("long", {"long": 1, "e2e": 1}),
    ],
)
def test_one_tier_runs_each_test_at_its_full_size(tier: str, expected: dict[str, int], tmp_path: Path) -> None:
    output = _pytest(EVERY_KIND, tmp_path, f"--tier={tier}", "--capture=no", "--disable-warnings")
    assert Counter(re.findall(r"<(\w+)>", output)) == expected


TIMED = """
import pytest

def test_slow(): pass

@pytest.mark.parametrize("case", range(3))
def test_slow_in_total(case): pass

def test_within_the_limit(): pass

@pytest.mark.broad
def test_slow_but_broad(): pass

@pytest.mark.deep
def test_fast(): pass

@pytest.mark.deep
def test_slow_and_deep(): pass

@pytest.mark.parametrize("case", [1, pytest.param(2, marks=pytest.mark.deep)])
def test_fast_with_a_deep_case(case): pass
"""
FIXED_DURATIONS = """
import pytest

SECONDS = {"test_slow": 9, "test_slow_in_total": 1, "test_within_the_limit": 0.9}
SECONDS |= {"test_slow_but_broad": 9, "test_slow_and_deep": 9}

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    report.duration = SECONDS.get(item.originalname, 0) if report.when == "call" else 0
    return report
"""


@pytest.mark.deep
@pytest.mark.parametrize(("tier", "listed"), [("quick", ["slow", "slow_in_total"]), ("deep", ["fast"])])
def test_a_tier_lists_its_misplaced_tests_without_failing(tier: str, listed: list[str], tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(FIXED_DURATIONS)
    output = _pytest(TIMED, tmp_path, f"--tier={tier}", "--disable-warnings", "--numprocesses=1")
    assert re.findall(r"^[\d.]+s \S*::test_(\w+)$", output, re.MULTILINE) == listed
    assert "failed" not in output


HANGS = """
import asyncio, pathlib, signal, subprocess, pytest

@pytest.fixture(scope="session")
def shared():
    with subprocess.Popen(["cat"], stdin=-1, stdout=-1, bufsize=0) as process:
        yield process

def expire():
    signal.raise_signal(signal.SIGALRM)

def test_starts_the_fixture(shared):
    from tests.processes import ticks_since_boot
    started = ticks_since_boot()
    while ticks_since_boot() == started:
        pass

def test_waits_for_a_child(shared):
    with subprocess.Popen(["sh", "-c", "setsid sleep 1000 & echo $!; wait"], stdout=-1) as child:
        pathlib.Path(__file__).with_name("pid").write_bytes(child.stdout.readline())
        expire()

@pytest.mark.timeout(0.5, func_only=True)
def test_times_out_in_a_callback():
    async def hang():
        asyncio.get_running_loop().call_soon(expire)
        await asyncio.Event().wait()
    asyncio.run(hang())

def test_the_fixture_is_alive(shared):
    shared.stdin.write(b"x")
    assert shared.stdout.read(1) == b"x"
"""


@pytest.mark.deep
def test_a_test_that_times_out_fails_and_leaves_no_process_behind(tmp_path: Path) -> None:
    output = _pytest(HANGS, tmp_path, "--timeout=300")
    assert " 2 failed, 2 passed" in output
    assert "Timeout" in output
    with suppress(ProcessLookupError), open(os.pidfd_open(int((tmp_path / "pid").read_text()))) as grandchild:
        exited = select.select([grandchild], [], [], 60)[0]
        signal.pidfd_send_signal(grandchild.fileno(), signal.SIGKILL)
        assert exited
