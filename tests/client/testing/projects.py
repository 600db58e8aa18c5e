"""Runs pytest in a user's project, which loads the test kit."""

import os
import subprocess
import sys
import tomllib

import pytest

from tests.repo.sources import ROOT


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest on some modules, checks that it leaves no files, and returns its output."""
    project, temporary, metadata = tmp_path / "project", tmp_path / "tmp", tmp_path / "site" / "kit-1.dist-info"
    for directory in (project, temporary, metadata):
        directory.mkdir(parents=True)
    # The entry point is declared here too, because the metadata of an editable installation can be older than it.
    entry_points = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"]
    (metadata / "METADATA").write_text("Name: kit\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("\n".join(["[pytest11]", *map(" = ".join, entry_points.items())]))
    (project / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\naddopts = -p no:hypothesispytest\n")
    variables = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    variables |= {"PYTHONPATH": str(metadata.parent), "TMPDIR": str(temporary), "OSTRAKA_CA": "production.crt"}

    def run(*options: str, **modules: str) -> str:
        for name, text in modules.items():
            (project / f"{name}.py").write_text(text)
        command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path / 'base'}", *options]
        done = subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True)
        assert list(temporary.iterdir()) == []
        return done.stdout + done.stderr

    return run
