"""C12: calls end by their deadlines and report timeouts truthfully, by the clock of the process that set them.

Rule 1. A running node responds to every call by its deadline.
Rule 2. Every SDK call ends by its deadline.
Rule 3. A write has an unknown outcome only if its deadline has passed, or if a retry could not reveal the outcome.

A process is exempt if it was paused or its clock was changed during the call. A slow process gets as much extra time as
it was busy.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ostraka._core.routing.retries import BACKOFF_MAX_S
from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.v1.common_pb2 import COMPACTED, EXPIRED, INVALID, TOO_LARGE
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.call import Call
from ostraka_server.routing.gateway.gateway import Gateway
from tests.simulation.stack.simulator.loop import Loop
from tests.simulation.stack.simulator.process import Process
from tests.simulation.violation import Violation

SLACK_S = 0.25
INCONCLUSIVE = (COMPACTED, EXPIRED, INVALID, TOO_LARGE)
"""The errors that every retry of a write gets, whether or not an earlier attempt took effect."""


@dataclass(frozen=True, slots=True)
class CallTimer:
    """Times one call in one process."""

    process: Process
    began: tuple[float, float]
    """The start by the process's clock, which may run fast or slow, and in true time."""
    deadline: float
    disturbed: int
    worked_s: float

    @classmethod
    def begin(cls, process: Process, timeout_s: float) -> CallTimer:
        now = process.clock.now()
        return cls(process, (now, process.true_now), now + timeout_s, process.disturbed, process.worked_s)

    @property
    def excused(self) -> bool:
        process = self.process
        return process.disturbed != self.disturbed or process.paused or not process.alive

    def ends(self, what: str) -> None:
        """Raise `Violation` if the call ends too late."""
        now, (began, truly_began) = self.process.clock.now(), self.began
        late_s = now - self.deadline
        if late_s <= SLACK_S or self.excused:
            return
        late_s *= (self.process.true_now - truly_began) / (now - began)
        if late_s > SLACK_S + self.process.worked_s - self.worked_s:
            raise Violation("C12", f"{self.process.name}: {what} ended {late_s:.3f} s after its deadline")


def hold_to_deadlines(process: Process, gateway: Gateway) -> None:
    """Check rule 1 for a node that is starting."""
    submit = gateway.submit

    def watched(command: bytes, timeout_ms: int, respond: Callable[[Reply], None], **how: bool) -> Call | None:
        limits = gateway._limits
        timer = CallTimer.begin(process, min(timeout_ms or limits.default_timeout_ms, limits.timeout_ms_max) / 1000)

        def on_reply(reply: Reply) -> None:
            with ends_the_run():
                timer.ends("a call")
            respond(reply)

        return submit(command, timeout_ms, on_reply, **how)

    gateway.submit = watched


@contextmanager
def prompt(process: Process, timeout_s: float) -> Iterator[None]:
    """Check rules 2 and 3 for an SDK call."""
    timer = CallTimer.begin(process, timeout_s)
    try:
        yield
    except OstrakaError as error:
        with ends_the_run():
            timer.ends(f"a call that raised {error!r}")
            if isinstance(error, OutcomeUnknown):
                _check_unknown_outcome(timer, error)
        raise
    with ends_the_run():
        timer.ends("a call")


def _check_unknown_outcome(timer: CallTimer, error: OutcomeUnknown) -> None:
    left_s = timer.deadline - timer.process.clock.now()
    pause_s = max(BACKOFF_MAX_S, error.detail.retry_after_ms / 1000)
    if left_s > pause_s + SLACK_S and error.detail.reason not in INCONCLUSIVE and not timer.excused:
        raise Violation("C12", f"{timer.process.name}: {left_s:.3f} s before its deadline a write ended as {error!r}")


@contextmanager
def ends_the_run() -> Iterator[None]:
    """Make a `Violation` in this context end the run, whichever task raises it."""
    try:
        yield
    except Violation as violation:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, Loop)
        loop.fail(violation)
