"""Runs `ostraka` commands with the real SDK against one real node in memory, on virtual time."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ostraka.errors import OstrakaError
from ostraka_cli.app import run
from ostraka_cli.common.session import Failure, Session, exit_code_of
from tests.cli.fakes import Outcome
from tests.rigs.clocks import virtual_runner
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport


class InMemory:
    """A node that keeps its data between commands. `shell("get k")` runs a command against it."""

    def __init__(self, capture: pytest.CaptureFixture[bytes]) -> None:
        self._capture = capture
        self.runner, self.clock = virtual_runner()
        self.client = self.runner.run(self._connect())

    async def _connect(self):
        return client_of(NodeTransport(self.clock), self.clock)

    def __call__(self, line: str, *more: str) -> Outcome:
        """Run the command that consists of the words of `line` and the arguments `more`."""
        session = Session()
        session.run = self._run
        return Outcome(run([*line.split(), *more], session), *self._capture.readouterr())

    def _run(self, work, **options):
        async def working():
            return await work(self.client)

        try:
            return self.runner.run(working())
        except OstrakaError as error:
            raise Failure(str(error), exit_code_of(error)) from error

    def advance(self, seconds: float) -> None:
        """Let virtual time pass."""
        self.runner.run(self.clock.sleep(seconds))


@contextmanager
def in_memory(capture: pytest.CaptureFixture[bytes]) -> Iterator[InMemory]:
    """Start a node, and close its client and event loop afterwards."""
    shell = InMemory(capture)
    with shell.runner:
        yield shell
        shell.runner.run(shell.client.close())
