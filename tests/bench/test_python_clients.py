from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from bench.python_callers import Load, Sample, Store
from bench.python_clients import OPERATIONS, SHAPES, ClientFailed, Figures, Run, summarize, tables
from scripts import report
from scripts.performance_tables import TABLES, headlines
from scripts.results import Result


def test_a_sample_excludes_the_warm_up() -> None:
    assert Sample(150, 12.0, 1.5).since(Sample(50, 10.0, 1.0)) == Sample(100, 2.0, 0.5)


def test_the_rates_of_processes_add_up_and_their_cpu_time_is_divided_by_all_calls() -> None:
    assert Run.of([Sample(1000, 2.0, 0.25), Sample(4000, 4.0, 0.75)]) == Run(calls_per_s=1500, client_us=200)


def test_a_round_without_a_completed_call_is_an_error() -> None:
    with pytest.raises(ClientFailed, match="increase --seconds"):
        Run.of([Sample(0, 0.1, 0.0)])


def test_the_ratio_is_the_median_of_the_rounds_and_not_the_quotient_of_the_medians() -> None:
    rounds = [(Run(900, 10), Run(100, 70)), (Run(800, 30), Run(400, 50)), (Run(100, 90), Run(200, 40))]
    assert summarize(rounds) == {"ratio": 2.0, "ratios": [9.0, 2.0, 0.5], "calls/s": [800, 200], "client us": [30, 50]}


def test_a_failed_call_fails_the_load() -> None:
    def fail(key: object) -> Any:
        raise ConnectionError

    with pytest.RaisesGroup(ConnectionError):
        asyncio.run(Load(Store(fail, fail, fail, fail), "put", callers=1).in_tasks(seconds=60))


def _figures() -> Figures:
    """Return figures whose ratios count from 1 to 16, row by row."""
    figures: Figures = {"versions": "etcd 3.4.23"}
    for ratio, (shape, operation) in enumerate(itertools.product(SHAPES, OPERATIONS), 1):
        cell = summarize([(Run(1000 * ratio, ratio), Run(1000, 300))])
        figures |= {f"{shape.name}, {operation}, {name}": figure for name, figure in cell.items()}
    return figures


def test_the_terminal_shows_ratios_rates_cpu_times_and_versions() -> None:
    lines = [" ".join(line.split()) for line in tables(_figures()).splitlines()]
    assert lines[1] == "Put Get Compare-and-put Lock and unlock"
    assert [line for line in lines if line.startswith("8 processes")] == [
        "8 processes, 1 thread each 5.00 6.00 7.00 8.00",
        "8 processes, 1 thread each 5,000 / 1,000 6,000 / 1,000 7,000 / 1,000 8,000 / 1,000",
        "8 processes, 1 thread each 5 / 300 6 / 300 7 / 300 8 / 300",
    ]
    assert lines[-1] == "Versions: etcd 3.4.23"


def test_the_documents_show_the_same_figures() -> None:
    results = Result.read_all(report.RESULTS)
    results["python-clients"] = Result("python-clients", "abc123", "2026-01-31", "2 cores", _figures())
    ratios = "| asyncio, 100 tasks | 13.00 | 14.00 | 15.00 | 16.00 |"
    assert ratios in headlines(results)
    assert f"{ratios}\n\nVersions: etcd 3.4.23.\n\nMeasured on" in TABLES["python-ratios"].render(results)
    assert "| 1 process, 1 thread | 1,000 / 1,000 | 2,000 / 1,000 |" in TABLES["python-rates"].render(results)
    assert "| 1 process, 1 thread | 1 / 300 | 2 / 300 |" in TABLES["python-cpu"].render(results)
