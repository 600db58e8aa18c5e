"""Runs etcdctl against a cluster."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.e2e.harness import tool
from tests.e2e.member import KILL_WITH_PARENT
from tests.etcd.differential.connection import TIMEOUT_S
from tests.etcd.servers import without_etcd_settings


class Etcdctl:
    def __init__(self, address: str) -> None:
        timeouts = (f"--{name}-timeout={TIMEOUT_S}s" for name in ("dial", "command", "keepalive"))
        self._command = [*KILL_WITH_PARENT, tool("etcdctl"), f"--endpoints={address}", *timeouts]

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [*self._command, *arguments]
        return subprocess.run(command, input=stdin, env=without_etcd_settings(), capture_output=True, text=True)

    def words(self, *arguments: str, stdin: str = "") -> list[str]:
        """Run a command that must succeed, and return the words of its output."""
        result = self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout.split()

    def json(self, *arguments: str) -> Any:
        return json.loads(" ".join(self.words("--write-out=json", *arguments)))

    @contextmanager
    def started(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        command = [*self._command, *arguments]
        with subprocess.Popen(command, env=without_etcd_settings(), stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()
