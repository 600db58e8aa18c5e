"""Tests that a case that hangs or uses too much memory fails, and that the process's limits are restored."""

import resource
import signal
from unittest.mock import patch

import pytest

from tests.fuzz import bounds
from tests.fuzz.bounds import MEMORY_BYTES_MAX, Hang, bounded_memory, bounded_time


def _spin() -> None:
    while True:
        pass


def test_hanging_case_is_interrupted() -> None:
    before = signal.getsignal(signal.SIGVTALRM)
    with patch.object(bounds, "CPU_SECONDS_MAX", 0.01), pytest.raises(Hang), bounded_time():
        _spin()
    assert signal.getsignal(signal.SIGVTALRM) is before
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0.0, 0.0)


def test_excessive_allocation_fails() -> None:
    before = resource.getrlimit(resource.RLIMIT_AS)
    with bounded_memory(), pytest.raises(MemoryError):
        bytearray(2 * MEMORY_BYTES_MAX)
    assert resource.getrlimit(resource.RLIMIT_AS) == before
