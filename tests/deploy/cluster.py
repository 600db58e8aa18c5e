"""Runs nodes as the files in deploy/ specify, and checks that they form a cluster, serve requests and stop."""

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tests.deploy.container import Container
from tests.e2e.harness import until
from tests.e2e.member import STOP_SECONDS_MAX

READY_SECONDS_MAX = 60


@dataclass(frozen=True, slots=True)
class Node:
    """A node's start command and its readiness probe."""

    container: Container
    start: Sequence[str]
    probe_container: Container
    ready: Sequence[str]
    """A command of `probe_container` that succeeds once the node is ready."""


class Running:
    """The processes of a cluster. Any that remain are killed when `stack` is closed."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._nodes: list[tuple[Node, subprocess.Popen[bytes]]] = []

    def start(self, *nodes: Node) -> None:
        self._nodes += [(node, self._stack.enter_context(node.container.running(*node.start))) for node in nodes]

    def kill(self, node: Node) -> None:
        (process,) = (process for each, process in self._nodes if each is node)
        self._nodes.remove((node, process))
        process.kill()
        process.wait()

    def until_ready(self) -> None:
        """Wait until every node is ready. Raises AssertionError if one exits."""

        async def are_ready() -> bool:
            exited = sum(process.poll() is not None for _, process in self._nodes)
            assert not exited, f"{exited} of {len(self._nodes)} nodes exited before all were ready"
            return all(node.probe_container.run(*node.ready).returncode == 0 for node, _ in self._nodes)

        asyncio.run(until(are_ready, "every node is ready", READY_SECONDS_MAX))

    def stop(self) -> None:
        """Send SIGTERM to every node. Raises AssertionError unless all exit with code 0."""
        for _, process in self._nodes:
            process.terminate()
        assert [process.wait(STOP_SECONDS_MAX) for _, process in self._nodes] == [0] * len(self._nodes)


@contextmanager
def serving(nodes: Sequence[Node], client: Container, form: str) -> Iterator[Running]:
    """Start a cluster, and yield it once it has stored the key `greeting` from `client`. Stop it afterwards.

    `form` has the shell commands with which `client` forms the cluster.
    """
    with ExitStack() as stack:
        running = Running(stack)
        running.start(*nodes)
        client.output("sh", "-euc", form)
        running.until_ready()
        client.output("ostraka", "put", "greeting", "hello")
        assert client.output("ostraka", "get", "greeting") == "hello\n"
        yield running
        running.stop()
