"""Real beat processes and a real worker, while the beat processes and the nodes are frozen and killed."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from ostraka._util.clock import BootClock, block_thread
from ostraka.testing import Cluster
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HANG_S = 120


def test_no_run_is_sent_twice_while_processes_and_nodes_fail(tmp_path):
    def celery(*arguments):
        command = [
            *KILL_WITH_PARENT,
            sys.executable,
            "-m",
            "celery",
            "-A",
            "tests.client.integrations.beat_app",
            *arguments,
        ]
        variables = environment() | {"PYTHONPATH": str(ROOT), "OSTRAKA_ENDPOINTS": cluster.endpoints}
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=variables))
        stack.callback(process.kill)
        return process

    def runs():
        return [tuple(map(int, line.split())) for line in (tmp_path / "runs").read_text().split("\n")[:-1]]

    def next_sender(*, other_than=None):
        """Wait for three further runs from any other process, and return the sender of the latest."""
        clock, newest = BootClock(), max((number for _, number in runs()), default=0)
        deadline = clock.now() + HANG_S
        while len(new := [(number, pid) for pid, number in runs() if number > newest and beats[pid] != other_than]) < 3:
            assert clock.now() < deadline, runs()
            block_thread(0.05)
        return beats[max(new)[1]]

    (tmp_path / "queue").mkdir()
    (tmp_path / "runs").touch()
    with Cluster(timeout=HANG_S) as cluster, ExitStack() as stack:
        celery("worker", "--pool=solo")
        beats = {process.pid: process for process in (celery("beat") for _ in range(3))}

        frozen = next_sender()
        os.kill(frozen.pid, signal.SIGSTOP)
        next_sender(other_than=frozen)
        os.kill(frozen.pid, signal.SIGCONT)

        (leader := cluster.leader()).pause()
        next_sender()
        leader.resume()
        cluster.leader().kill()

        (killed := next_sender()).kill()
        (stopped := next_sender(other_than=killed)).terminate()
        assert stopped.wait(HANG_S) == 0
        next_sender(other_than=stopped)

    numbers = [number for _, number in runs()]
    assert len(numbers) == len(set(numbers))
    assert max(numbers) - len(numbers) <= 2, "only SIGKILL, or SIGTERM after a lost response, can lose a run"


def test_a_worker_exits_with_an_error_if_its_embedded_beat_finds_another_broker(tmp_path):
    (tmp_path / "queue").mkdir()
    with (
        Cluster(nodes=1, timeout=HANG_S) as cluster,
        (client := cluster.client()).lock("celery-beat/shop/lock") as lock,
    ):
        active = {"broker": "production", "tasks": ["note"], "token": lock.fence[1]}
        client.put("celery-beat/shop/active", json.dumps(active))
        worker = subprocess.run(
            [
                *KILL_WITH_PARENT,
                sys.executable,
                "-m",
                "celery",
                "-A",
                "tests.client.integrations.beat_app",
                "worker",
                "--beat",
                "-c1",
            ],
            cwd=tmp_path,
            env=environment() | {"PYTHONPATH": str(ROOT), "OSTRAKA_ENDPOINTS": cluster.endpoints},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=HANG_S,
        )
    assert "The worker is stopped" in worker.stdout and "another broker URL" in worker.stdout
    assert "Warm shutdown" in worker.stdout and worker.returncode == 1
