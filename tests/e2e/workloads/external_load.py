"""Runs loads in separate processes, so that they do not take time from the test's event loop."""

import asyncio
import json
import sys

from bench.figures import Figures
from tests.e2e.harness import Cluster
from tests.e2e.member import KILL_WITH_PARENT, environment


async def load(cluster: Cluster, *options: str) -> Figures:
    """Run `python -m bench.load` with these options, and return its measurements."""
    result = await _run("bench.load", f"--endpoints={','.join(cluster.endpoints)}", *options, "--json")
    return Figures(**json.loads(result)["all"])


async def scan(cluster: Cluster, keys: int, seconds: float) -> None:
    """Scan all keys repeatedly for `seconds`. Raises AssertionError unless each scan returns `keys` keys."""
    result = await _run("tests.e2e.workloads.scanner", str(seconds), ",".join(cluster.endpoints))
    counts = [int(line) for line in result.splitlines()]
    assert set(counts) == {keys}, f"not {keys} keys: {counts}"


async def _run(module: str, *arguments: str) -> str:
    """Run a module and return its output. Raises AssertionError if it fails."""
    command = (*KILL_WITH_PARENT, sys.executable, "-m", module, *arguments)
    process = await asyncio.create_subprocess_exec(*command, env=environment(), stdout=asyncio.subprocess.PIPE)
    printed, _ = await process.communicate()
    assert process.returncode == 0, f"{module} exited with {process.returncode}"
    return printed.decode()
