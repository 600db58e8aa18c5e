"""Starts a cluster of any size, and waits until placement has balanced it."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.clusters import NotStarted
from ostraka import Client, OstrakaError
from ostraka._devcluster.launcher import Launcher, log_tail
from ostraka._devcluster.plan import CLUSTER, Node, node_toml, plan_on, port_offsets
from ostraka._devcluster.ports import HOST, reserved

REPLICAS = 3
WAIT_S_MAX = 300
POLL_S = 0.5

_MOUNT = 'mount -t tmpfs -o "size=$1" ostraka "$2" && shift 2 && exec "$@"'


@dataclass(frozen=True, slots=True)
class RunningNode:
    """A node and its process."""

    plan: Node
    process: subprocess.Popen[bytes]

    @property
    def data(self) -> Path:
        """The node's data directory as the node sees it, which includes a file system that only it has mounted."""
        return Path(f"/proc/{self.process.pid}/root{self.plan.data}")

    def metrics(self, *names: str) -> list[float]:
        """Return the sum of each metric over all of its labels."""
        with urllib.request.urlopen(f"http://{HOST}:{self.plan.http_port}/metrics", timeout=30) as response:
            page = response.read().decode()
        return [sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", page, re.MULTILINE))) for name in names]


def key(number: int, shards: int) -> str:
    """Return the key with this number. Consecutive keys belong to consecutive shards."""
    return f"{number % shards:03}/{number // shards:08}"


def endpoints(nodes: Sequence[RunningNode]) -> list[str]:
    return [node.plan.endpoint for node in nodes]


def wait_until(condition: Callable[[], bool], description: str) -> None:
    """Poll a condition, which counts as false while the cluster is unavailable. Raises NotStarted after 5 minutes."""
    deadline = time.perf_counter() + WAIT_S_MAX
    while time.perf_counter() < deadline:
        with suppress(OstrakaError):
            if condition():
                return
        time.sleep(POLL_S)
    raise NotStarted(f"timed out after {WAIT_S_MAX} s while waiting until {description}")


@contextmanager
def placed(
    size: int, shards: int, settings: str = "", disk_bytes: int = 0, replicas: int = REPLICAS
) -> Iterator[list[RunningNode]]:
    """Yield the nodes of a balanced cluster in which placement is paused, and delete the cluster afterwards.

    `settings` is appended to each node's configuration. With `disk_bytes`, each node has a private file system of that
    size in memory.
    """
    with tempfile.TemporaryDirectory(prefix="ostraka-bench-") as directory, ExitStack() as stack:
        ports = stack.enter_context(reserved(len(port_offsets(etcd=False)) * size))
        launcher = stack.enter_context(closing(Launcher()))
        plans = plan_on([f"n{number + 1}" for number in range(size)], Path(directory), ports)
        split_at = [key(number, shards) for number in range(1, shards)]
        nodes = []
        for each in plans:
            each.data.mkdir(parents=True)
            placement = f"[placement]\nreplicas = {replicas}\nstable_after_ms = 0\n"
            each.config_file.write_text(node_toml(each, plans, CLUSTER, split_at) + placement + settings)
            nodes.append(RunningNode(each, _start(launcher, each, disk_bytes)))
        wait_until(lambda: all(map(_is_listening, nodes)), "all nodes have started")
        with Client(endpoints(nodes), timeout=30) as client:
            wait_until(
                lambda: _is_balanced(client, nodes, shards, replicas), f"{shards} shards are balanced on {size} nodes"
            )
            client.configure_placement(paused=True)
        yield nodes


def _is_listening(node: RunningNode) -> bool:
    if node.process.poll() is not None:
        raise NotStarted(f"{node.plan.name} has exited:\n{log_tail(node.plan.log_file)}")
    return "listening" in node.plan.log_file.read_text()


def _is_balanced(client: Client, nodes: Sequence[RunningNode], shards: int, replicas: int) -> bool:
    """Return whether placement has nothing left to do, and the nodes have deleted their surplus replicas."""
    report = client.nodes()
    leaders = [node.leaders for node in report.nodes]
    if not report.version or not report.settled or sum(leaders) != shards or max(leaders) - min(leaders) > 1:
        return False
    stores = sum(len(list(node.data.glob("group-*.db"))) for node in nodes)
    return stores == replicas * shards + len(nodes)


def _start(launcher: Launcher, node: Node, disk_bytes: int) -> subprocess.Popen[bytes]:
    command = node.command
    if disk_bytes:
        mount = ["unshare", "--map-root-user", "--mount", "sh", "-c", _MOUNT, "sh", str(disk_bytes), str(node.data)]
        command = [*mount, *command]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OSTRAKA_")}
    return launcher.start(command, environment, node.log_file)
