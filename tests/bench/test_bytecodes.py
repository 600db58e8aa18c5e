"""Tests of the bytecode counter."""

from __future__ import annotations

import gc
import sys
import threading

import pytest

from bench.bytecodes import ROOT, Meter, counts_of


def spin(rounds: int) -> None:
    for _ in range(rounds):
        pass


def test_the_count_is_proportional_to_the_work_once_the_meter_has_started() -> None:
    def count(rounds: int) -> int:
        before = meter.total
        spin(rounds)
        return meter.total - before

    meter, own_tracer, thread_tracer = Meter(), sys.gettrace(), threading.gettrace()
    gc.disable()  # Finalizers would be counted.
    try:
        meter.install()
        unstarted = count(100)
        meter.start()
        _, none, some, many = (count(rounds) for rounds in (0, 0, 100, 300))
    finally:
        sys.settrace(own_tracer)
        threading.settrace(thread_tracer)
        gc.enable()
    assert unstarted == 0
    assert many - none == 3 * (some - none) > 0


@pytest.mark.long
@pytest.mark.e2e
def test_both_clients_and_the_node_are_counted() -> None:
    found = counts_of(ROOT, calls=5)
    assert list(found) == [f"{part} {call}" for part in ("blocking", "asyncio", "node") for call in ("put", "get")]
    assert min(found.values()) > 100
