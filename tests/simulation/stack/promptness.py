"""C12: calls end in time and tell the truth of it, by the clock of whoever promised that.

Rule 1. A node that runs answers every call by its deadline.
Rule 2. Every call of the SDK ends by its deadline.
Rule 3. A write is of unknown outcome only when its time is up, or where asking again would tell nothing.

Who was stopped meanwhile, or whose clock was changed, is excused; who is slow has as much longer as it was busy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ostraka._routing.retries import BACKOFF_MAX_S
from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.v1.common_pb2 import COMPACTED, EXPIRED, INVALID, TOO_LARGE
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls.call import Call
from ostraka_server.gateway.gateway import Gateway
from tests.simulation.stack.loop import Loop
from tests.simulation.stack.process import Process
from tests.simulation.violation import Violation

SLACK_S = 0.25
TELLS_NOTHING = (COMPACTED, EXPIRED, INVALID, TOO_LARGE)
"""What a write is answered however often it is sent again, whether or not it had taken effect before."""


@dataclass(frozen=True, slots=True)
class Watch:
    """Of one call, in one process."""

    process: Process
    began: tuple[float, float]
    """By the process's clock, which may run fast or slow, and in truth."""
    deadline: float
    disturbed: int
    worked_s: float

    @classmethod
    def begin(cls, process: Process, timeout_s: float) -> Watch:
        now = process.clock.now()
        return cls(process, (now, process.true_now), now + timeout_s, process.disturbed, process.worked_s)

    @property
    def excused(self) -> bool:
        process = self.process
        return process.disturbed != self.disturbed or process.paused or not process.alive

    def ends(self, what: str) -> None:
        """Raise Violation where that is too late."""
        now, (began, truly_began) = self.process.clock.now(), self.began
        late_s = now - self.deadline
        if late_s <= SLACK_S or self.excused:
            return
        late_s *= (self.process.true_now - truly_began) / (now - began)
        if late_s > SLACK_S + self.process.worked_s - self.worked_s:
            raise Violation("C12", f"{self.process.name}: {what} ended {late_s:.3f} s after its deadline")


def hold_to_deadlines(process: Process, gateway: Gateway) -> None:
    """Rule 1, of a node that begins."""
    submit = gateway.submit

    def watched(command: bytes, timeout_ms: int, answer: Callable[[Reply], None], **how: bool) -> Call | None:
        limits = gateway._limits
        watch = Watch.begin(process, min(timeout_ms or limits.default_timeout_ms, limits.timeout_ms_max) / 1000)

        def answered(reply: Reply) -> None:
            with ends_the_run():
                watch.ends("a call")
            answer(reply)

        return submit(command, timeout_ms, answered, **how)

    gateway.submit = watched


@contextmanager
def prompt(process: Process, timeout_s: float) -> Iterator[None]:
    """Rules 2 and 3, of a call of the SDK."""
    watch = Watch.begin(process, timeout_s)
    try:
        yield
    except OstrakaError as error:
        with ends_the_run():
            watch.ends(f"a call that raised {error!r}")
            if isinstance(error, OutcomeUnknown):
                _check_doubt(watch, error)
        raise
    with ends_the_run():
        watch.ends("a call")


def _check_doubt(watch: Watch, error: OutcomeUnknown) -> None:
    left_s = watch.deadline - watch.process.clock.now()
    pause_s = max(BACKOFF_MAX_S, error.detail.retry_after_ms / 1000)
    if left_s > pause_s + SLACK_S and error.detail.reason not in TELLS_NOTHING and not watch.excused:
        raise Violation("C12", f"{watch.process.name}: {left_s:.3f} s before its deadline a write ended as {error!r}")


@contextmanager
def ends_the_run() -> Iterator[None]:
    """A violation ends the run, wherever it is noticed."""
    try:
        yield
    except Violation as violation:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, Loop)
        loop.fail(violation)
