"""A node that runs as PID 1 handles SIGTERM before it starts its slow imports."""

import signal
import subprocess
import sys

import pytest

STOPPED_WHILE_IMPORTING = """
import os, runpy, signal, sys

def stop_at_slow_import(event, arguments):
    if event == "import" and arguments[0] in ("asyncio", "click", "grpc"):
        signal.raise_signal(signal.SIGTERM)

signal.signal(signal.SIGTERM, signal.SIG_DFL)
os.getpid = lambda: {pid}
sys.addaudithook(stop_at_slow_import)
runpy.run_module("{module}", run_name="__main__")
"""


@pytest.mark.deep
@pytest.mark.parametrize(("pid", "status"), [(1, 143), (2, -signal.SIGTERM)])
@pytest.mark.parametrize("module", ["ostraka_server", "ostraka"])
def test_only_pid_1_gets_an_early_handler(module: str, pid: int, status: int) -> None:
    program = STOPPED_WHILE_IMPORTING.format(module=module, pid=pid)
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == status
