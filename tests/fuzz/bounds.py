"""Limits on the resources of one case. A decoder that hangs or exhausts memory is as bad as one that crashes."""

import resource
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

CPU_SECONDS_MAX = 2.0
"""The limit for one case. It is CPU time, not elapsed time, so that a busy machine does not cause failures."""

MEMORY_BYTES_MAX = 256 << 20
"""The limit on additional memory. The input of a case is at most 64 KiB."""


class Hang(Exception):
    """A case took longer than CPU_SECONDS_MAX."""


@contextmanager
def bounded_memory() -> Iterator[None]:
    """Raise MemoryError if the process grows by more than MEMORY_BYTES_MAX within the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[0])
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + MEMORY_BYTES_MAX, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


@contextmanager
def bounded_time() -> Iterator[None]:
    """Raise Hang if the block uses too much CPU time. This works only in the main thread."""
    before = signal.signal(signal.SIGVTALRM, _hang)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_SECONDS_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def _hang(number: int, frame: FrameType | None) -> None:
    raise Hang(f"over {CPU_SECONDS_MAX} s of CPU time")
