"""Waiting for the state of other processes, in tests without an event loop. `harness.until` is for the others."""

from collections.abc import Callable

from ostraka._util.clock import BootClock, block_thread

HANG_S = 60
POLL_S = 0.1


def wait_until(condition: Callable[[], object], what: str, seconds: float = HANG_S) -> None:
    """Wait until `condition()` is true. Raises an AssertionError that names `what` if the timeout expires."""
    clock = BootClock()
    deadline = clock.now() + seconds
    while not condition():
        assert clock.now() < deadline, f"timed out waiting until {what}"
        block_thread(POLL_S)
