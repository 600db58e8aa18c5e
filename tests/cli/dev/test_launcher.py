"""Closing a launcher kills every process that it has started, and the children of those processes."""

import os
import select
import signal
from contextlib import closing
from pathlib import Path

from ostraka.testing._devcluster.launcher import Launcher
from tests.processes import open_process

TIMEOUT_S = 60


def test_closing_kills_a_process_and_its_children(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pid")
    with closing(Launcher()) as launcher:
        command = ["sh", "-c", "sleep 1000 & echo $! > pid; wait"]
        process = launcher.start(command, os.environ, tmp_path / "log", cwd=tmp_path)
        child = open_process(int((tmp_path / "pid").read_text()))
    assert process.returncode == -signal.SIGKILL
    assert select.select([child], [], [], TIMEOUT_S)[0]
    os.close(child)


def test_closing_kills_a_process_whose_watchdog_has_died(tmp_path: Path) -> None:
    with closing(Launcher()) as launcher:
        first = launcher.start(["sleep", "1000"], os.environ, tmp_path / "log")
        watchdog = os.getpgid(first.pid)
        os.kill(watchdog, signal.SIGKILL)
        os.waitid(os.P_PID, watchdog, os.WEXITED | os.WNOWAIT)
        second = launcher.start(["sleep", "1000"], os.environ, tmp_path / "log")
        assert os.getpgid(second.pid) != watchdog
    assert first.returncode == second.returncode == -signal.SIGKILL
