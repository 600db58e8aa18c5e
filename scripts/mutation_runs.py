"""Runs collected tests in a forked process, so that a mutation can hang or crash without ending the whole run."""

import os
import signal
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import zip_longest
from multiprocessing import Pipe

import pytest

from scripts.mutations import Switch


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one test."""

    test: str
    has_passed: bool
    seconds: float
    reached: list[int]
    """The mutations that would have made a difference to the test's execution."""


class _Failures:
    """A pytest plugin that notices a failure."""

    has_failed = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.has_failed |= report.failed


def run_forked(
    items: Sequence[pytest.Item], switch: Switch, active: int | None, timeout: Callable[[str], float]
) -> Generator[Outcome]:
    """Yield the outcome of each test with the mutation `active`, up to the first one that fails, hangs or crashes."""
    receiver, sender = Pipe(duplex=False)
    child = os.fork()
    if child == 0:
        try:
            os.setsid()
            switch.active = active
            _run(items, switch, sender.send)
        finally:
            os._exit(0)

    sender.close()
    try:
        for item in items:
            seconds = timeout(item.nodeid)
            outcome = Outcome(item.nodeid, False, seconds, [])
            with suppress(EOFError):
                outcome = receiver.recv() if receiver.poll(seconds) else outcome
            yield outcome
            if not outcome.has_passed:
                return
    finally:
        # The group contains the processes that the tests started. It does not exist until the child has created it.
        os.kill(child, signal.SIGKILL)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)
        receiver.close()


def _run(items: Sequence[pytest.Item], switch: Switch, send: Callable[[Outcome], None]) -> None:
    failures = _Failures()
    items[0].config.pluginmanager.register(failures)
    items[0].config.pluginmanager.unregister(name="terminalreporter")

    for item, following in zip_longest(items, items[1:]):
        switch.reached.clear()
        started = time.perf_counter()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        send(Outcome(item.nodeid, not failures.has_failed, time.perf_counter() - started, sorted(switch.reached)))
        if failures.has_failed:
            return
