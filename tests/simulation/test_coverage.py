"""Tests of the statistics of fault classes."""

from __future__ import annotations

from tests.simulation.coverage import Coverage
from tests.simulation.faults import Fault

LOSS, CRASH, PAUSE = Fault.LOSS, Fault.CRASH, Fault.PAUSE


def test_faults_are_counted_by_class_and_by_pair() -> None:
    coverage = Coverage({LOSS, CRASH, PAUSE})
    coverage.add({LOSS: 7, CRASH: 2, "election": 3})
    coverage.add({LOSS: 1, CRASH: 0})
    assert coverage.rows() == [("F1", "loss", 8, 2), ("F9", "crash", 2, 1), ("F12", "pause", 0, 0)]
    assert coverage.never == [PAUSE]
    assert coverage.pairs == {(LOSS, CRASH): 1}
    assert coverage.pairs_never == [(LOSS, PAUSE), (CRASH, PAUSE)]
    assert "1 of 3 pairs of classes fired together; missing pairs include: loss and pause" in coverage.table()


def test_every_fault_class_has_a_number() -> None:
    assert all(fault.number[0] == "F" and fault.number[1:].isdecimal() for fault in Fault)
