from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from bench.client_process import ClientFailed
from bench.python_callers import Load, Sample, Store
from bench.python_clients import OPERATIONS, SHAPES, combine, load_name, tables


def test_a_sample_excludes_the_warm_up() -> None:
    assert Sample(150, 12.0, 1.5).since(Sample(50, 10.0, 1.0)) == Sample(100, 2.0, 0.5)


def test_the_rates_of_processes_add_up_and_their_cpu_time_is_divided_by_all_calls() -> None:
    assert combine([Sample(1000, 2.0, 0.25), Sample(4000, 4.0, 0.75)]) == {"per s": 1500, "client us": 200}


def test_a_round_without_a_completed_call_is_an_error() -> None:
    with pytest.raises(ClientFailed, match="increase --seconds"):
        combine([Sample(0, 0.1, 0.0)])


def test_a_failed_call_fails_the_load() -> None:
    def fail(key: object) -> Any:
        raise ConnectionError

    with pytest.RaisesGroup(ConnectionError):
        asyncio.run(Load(Store(fail, fail, fail, fail), "put", callers=1).in_tasks(seconds=60))


def test_the_terminal_shows_ratios_rates_and_cpu_times() -> None:
    loads = {
        load_name(operation, shape): {
            "Ostraka": {"per s": [1000.0 * ratio], "client us": [100.0 + ratio]},
            "etcd": {"per s": [1000.0], "client us": [300.0]},
        }
        for ratio, (shape, operation) in enumerate(itertools.product(SHAPES, OPERATIONS), 1)
    }
    lines = [" ".join(line.split()) for line in tables(loads).splitlines()]
    assert lines[1] == "Put Get Compare-and-put Lock and unlock"
    assert [line for line in lines if line.startswith("8 processes")] == [
        "8 processes 5.00 6.00 7.00 8.00",
        "8 processes 5,000 / 1,000 6,000 / 1,000 7,000 / 1,000 8,000 / 1,000",
        "8 processes 105 / 300 106 / 300 107 / 300 108 / 300",
    ]
