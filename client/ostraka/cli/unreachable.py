"""Prints a hint while a command is waiting for an unreachable cluster."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import Condition, Thread

import click

from ostraka._routing.endpoints import checked
from ostraka.parsing.addresses import host_and_port

HINT_DELAY_S = 1.0
"""No hint is printed for a command that finishes within this time."""
CONNECT_TIMEOUT_S = 0.5


@contextmanager
def hint_if_unreachable(endpoints: Sequence[str], timeout: float) -> Iterator[None]:
    """If the block takes long and none of `endpoints` accepts connections, print the reason for each endpoint.

    The check runs in a thread, because a DNS lookup can block for longer than the request's timeout.
    """
    logging.getLogger("ostraka").addHandler(logging.NullHandler())  # Suppress the SDK's duplicate warning.
    condition, is_done = Condition(), False

    def watch() -> None:
        with condition:
            if condition.wait_for(lambda: is_done, min(HINT_DELAY_S, timeout / 2)):
                return
        problems = {endpoint: _problem(endpoint) for endpoint in endpoints}
        with condition:
            if all(problems.values()) and not is_done:
                click.echo(_hint(problems), err=True)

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
