"""Explains on standard error why a command is waiting for the cluster.

A command with a timeout prints a hint if no node accepts connections, and otherwise fails soon enough with the cause.
A command that outlasts outages reports the cause once for each outage, and reports its end.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from threading import Condition, Thread

from ostraka._core.routing.endpoints import checked
from ostraka._util.clock import Clock
from ostraka._util.parsing.addresses import host_and_port
from ostraka.errors import OstrakaError, OutcomeUnknown, Retryable
from ostraka_cli.common.output.console import note

HINT_DELAY_S = 1.0
"""The time that a command runs before it prints a hint that no node can be reached."""
CONNECT_TIMEOUT_S = 0.5
CHECK_INTERVAL_S = 2.0
"""The pause between two checks of the cluster's availability while a command waits, for example for a lock."""
CHECK_TIMEOUT_S = 2.0
"""The timeout of an availability check. Most leader elections are shorter, and so are not reported as outages."""


class OutageReport:
    """Prints one line on standard error when the cluster becomes unavailable, and one when it recovers."""

    def __init__(self) -> None:
        self._is_reported = False

    def failed(self, error: OstrakaError) -> None:
        """Report that a request failed with `error` and will be retried, unless this outage was already reported."""
        if not self._is_reported:
            self._is_reported = True
            _print(f"Waiting for the cluster: {error.what}: {error.why}. Retrying.")

    def recovered(self) -> None:
        """Report that the cluster is available again, if an outage was reported before."""
        if self._is_reported:
            self._is_reported = False
            _print("The cluster is available again.")


@asynccontextmanager
async def reporting_outages(clock: Clock, check: Callable[[float], Awaitable[object]]) -> AsyncIterator[OutageReport]:
    """Report cluster outages while the `with` block runs.

    `check` takes a timeout, and raises the SDK's error during an outage. The block's own requests cannot provide this
    information, because a wait for a lock gets no response for a long time even from a healthy cluster.
    """
    report = OutageReport()

    async def watch() -> None:
        await clock.sleep(HINT_DELAY_S)
        while True:
            try:
                await check(CHECK_TIMEOUT_S)
            except (Retryable, OutcomeUnknown) as error:
                report.failed(error)
            except OstrakaError:  # The cluster has responded.
                report.recovered()
            else:
                report.recovered()
            await clock.sleep(CHECK_INTERVAL_S)

    watching = asyncio.create_task(watch())
    try:
        yield report
    finally:
        watching.cancel()


def _print(message: str) -> None:
    with suppress(OSError):  # A closed terminal or pipe must not change the outcome of the command.
        note(message)


@contextmanager
def hint_if_unreachable(endpoints: Sequence[str], timeout: float) -> Iterator[None]:
    """Print why each endpoint is unreachable, if the `with` block takes long and none accepts connections.

    The check runs in a thread, because a DNS lookup can block for longer than the request's timeout.
    """
    condition = Condition()
    is_done = False

    def watch() -> None:
        with condition:
            if condition.wait_for(lambda: is_done, min(HINT_DELAY_S, timeout / 2)):
                return
        problems = {endpoint: _problem(endpoint) for endpoint in endpoints}
        are_all_unreachable = all(problems.values())
        with condition:  # The lock keeps the hint from being printed after the block has ended.
            if are_all_unreachable and not is_done:
                note(_hint(problems))

    Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        with condition:
            is_done = True
            condition.notify()


def _hint(problems: dict[str, str | None]) -> str:
    reasons = ", ".join(f"{endpoint} ({problem})" for endpoint, problem in problems.items())
    return (
        f"No node can be reached at {reasons}; retrying. Start a local cluster with "
        "`ostraka dev`, or select another cluster with --endpoints or OSTRAKA_ENDPOINTS."
    )


def _problem(endpoint: str) -> str | None:
    """Try to connect to `endpoint`. Return the reason for the failure, or None on success."""
    try:
        socket.create_connection(host_and_port(checked(endpoint)), CONNECT_TIMEOUT_S).close()
    except TimeoutError:
        return "connection timed out"
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return None
