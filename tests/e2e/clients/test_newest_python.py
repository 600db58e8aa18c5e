"""The SDK's tests also pass on the newest Python that the package declares."""

import re
import subprocess

import pytest

from tests.e2e.commands import output
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.first]

MINOR_VERSIONS = re.findall(r'"Programming Language :: Python :: 3\.(\d+)"', (ROOT / "pyproject.toml").read_text())
NEWEST_PYTHON = f"3.{max(map(int, MINOR_VERSIONS))}"
INTERPRETER = ROOT / ".venv" / f"python-{NEWEST_PYTHON}" / "bin" / "python"
"""`scripts/tools` installs this interpreter."""

IGNORED_WARNINGS = (
    # The test rigs leave their in-memory stores to the garbage collector, which warns about that since Python 3.13.
    "ignore:unclosed database:ResourceWarning",
    # Hypothesis takes its own random source for garbage on Python 3.14.
    "ignore:It looks like `register_random` was passed an object",
)


@pytest.mark.parametrize(
    ("folder", "selection"), [("client", "--tier=quick"), ("testing", "-m not long"), ("cli/work", "--tier=quick")]
)
def test_the_tests_of_the_sdk_pass(folder, selection, tmp_path):
    if not INTERPRETER.exists():
        pytest.skip(f"Python {NEWEST_PYTHON} is not installed: run `make tools`")
    assert output(str(INTERPRETER), "--version").startswith(f"Python {NEWEST_PYTHON}.")

    options = ["-q", selection, "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'inner'}"]
    options += [f"-W{warning}" for warning in IGNORED_WARNINGS]
    command = [INTERPRETER, "-m", "pytest", *options, f"tests/{folder}"]
    result = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
