"""The survey's rows keep working as the SDK changes, and its summary follows from the figures."""

import json
import os
import subprocess
import sys

import pytest

from bench.comparison import OSTRAKA
from bench.survey import summary
from bench.survey.catalog import ETCD, rows
from bench.survey.stopwatch import CLIENT, NODES, WALL
from bench.survey.summary import BASELINE, CPU, SMALL_CPU
from tests.e2e.harness import tool
from tests.repo.sources import ROOT


def test_the_summary_counts_the_rows_on_etcd_apart_from_starts_of_processes() -> None:
    times_ms = {"keys.put_many": 10, "keys.get_many": 20, "keys.delete_many": 40, "commands.get": 99, "queues.put": 99}
    loads = {name: {OSTRAKA: {CPU: [ms]}, BASELINE: {CPU: [10.0]}} for name, ms in times_ms.items()}
    assert summary.by_group(loads)[-1] == ["All that start no process", "3", "2.00", "4.00", "1"]
    assert {row.group for row in rows().values() if row.baseline == ETCD} == summary.TITLES.keys()


def test_a_row_that_grows_faster_than_its_job_is_marked() -> None:
    rounds = {OSTRAKA: {SMALL_CPU: [10.0], **{figure: [90.0] for figure in (CPU, WALL, NODES, CLIENT)}}}
    assert "9.00 (1), too fast" in summary.details(rows()["ranges.first_10"], rounds)
    assert "too fast" not in summary.details(rows()["ranges.all"], rounds)


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("group", sorted({row.group for row in rows().values()}))
def test_every_row_runs(group: str) -> None:
    command = [sys.executable, "-m", "bench.survey", "--trial", group]
    variables = {**os.environ, "BENCH_ETCD": tool("etcd")}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert all(CPU in sides[OSTRAKA] for sides in json.loads(done.stdout)["loads"].values())
