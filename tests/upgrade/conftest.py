"""Fixtures that run code with a stored release instead of today's source."""

import json
import os
import subprocess
import sys
from functools import cached_property

import pytest

from tests.upgrade import releases


class Release:
    """A stored release, unpacked into a directory."""

    def __init__(self, level, directory):
        self.level = level
        self.directory = directory
        self.command_prefix = releases.install(releases.wheel(level), directory)

    @cached_property
    def names(self):
        """The full names of the protobuf fields and enum values that the release defines."""
        return frozenset(self._run("schema.py"))

    def replay(self, *logs):
        """Apply each log to the release's own state machine; see `replay.py`."""
        output = self._run("replay.py", [[entry.hex() for entry in log] for log in logs])
        assert output["source"].startswith(str(self.directory))
        return output["logs"]

    def _run(self, script, data=None):
        command = [sys.executable, "-P", str(releases.HERE / script)]
        environment = os.environ | {"PYTHONPATH": str(self.directory)}
        done = subprocess.run(command, input=json.dumps(data), env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)


@pytest.fixture(scope="session", params=releases.BY_TIER, ids=lambda level: f"release-{level}")
def release(request, tmp_path_factory):
    """Each release in turn."""
    return Release(request.param, tmp_path_factory.mktemp("release"))
