"""Starts a real etcd, and an Ostraka cluster that serves etcd's API, on free loopback ports."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter, sleep

import grpc

from ostraka import Client
from ostraka.testing._devcluster.ports import HOST, reserved
from ostraka_server.wire import etcd_pb2 as pb
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.foreground import START_SECONDS_MAX, endpoints, in_foreground
from tests.e2e.harness import POLL_SECONDS, tool
from tests.e2e.member import environment
from tests.etcd.differential.connection import TIMEOUT_S, Connection
from tests.processes import in_background


def without_etcd_settings() -> dict[str, str]:
    """Return an environment in which etcd and etcdctl get their settings only from the command line."""
    return {name: text for name, text in os.environ.items() if not name.startswith("ETCD")}


def wait_for[Result](what: str, attempt: Callable[[], Result]) -> Result:
    """Repeat `attempt` until its result is true, and return that result."""
    deadline = perf_counter() + START_SECONDS_MAX
    while not (result := attempt()):
        assert perf_counter() < deadline, f"timed out waiting for {what}"
        sleep(POLL_SECONDS)
    return result


def _serves(address: str) -> bool:
    with closing(Connection(address)) as connection:
        try:
            connection.call("Range", pb.RangeRequest(key=b"ready"))
        except grpc.RpcError:
            return False
        return True


@contextmanager
def running_etcd(directory: Path, *options: str, tls_port: int | None = None) -> Iterator[str]:
    """Run a single etcd node, and yield its address. It also listens with TLS on `tls_port`, if that is given."""
    with reserved(2) as ports:
        client, peer = (f"http://{HOST}:{port}" for port in ports)
        settings = {
            "data-dir": directory / "data",
            "initial-cluster": f"default={peer}",
            "listen-client-urls": client if tls_port is None else f"{client},https://{HOST}:{tls_port}",
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "bcrypt-cost": 4,
        }
        command = [tool("etcd"), *(f"--{name}={value}" for name, value in settings.items()), *options]
        # etcd 3.4 starts on ARM CPUs only if this variable names the architecture.
        variables = without_etcd_settings() | {"ETCD_UNSUPPORTED_ARCH": "arm64"}
        with in_background(command, directory / "etcd.log", variables) as process:
            address = client.removeprefix("http://")
            wait_for("etcd", lambda: process.poll() is not None or _serves(address))
            assert process.poll() is None, f"etcd exited with {process.returncode}"
            yield address


@dataclass(frozen=True)
class DevCluster:
    """The addresses of `ostraka dev --etcd` with two nodes, of which only one stores the pinned shard."""

    endpoints: str
    prefix: bytes
    with_replica: str
    without_replica: str
    http_with_replica: str
    http_without_replica: str


@contextmanager
def running_ostraka(directory: Path, **variables: str) -> Iterator[DevCluster]:
    """Run a cluster. Its shard has one replica and does not move, so no election can make a request fail."""
    command = [OSTRAKA, "dev", "--etcd", "--nodes=2", "--replicas=1", "--base-port=0"]
    with (
        in_foreground(command, directory, environment() | variables) as banner,
        Client(endpoints(banner), timeout=TIMEOUT_S) as db,
    ):
        status = db.etcd_status()

        def only_replica() -> str | None:
            (shard,) = (shard for shard in db.shards().shards if shard.shard == status.shard)
            return shard.replica_nodes[0] if len(shard.replica_nodes) == 1 else None

        wait_for("the placement of the pinned shard", only_replica)
        output(OSTRAKA, "placement", "--pause", "--endpoints", endpoints(banner))
        holder = wait_for("the end of a move", only_replica)
        nodes = json.loads((directory / "data" / "cluster.json").read_text())["nodes"]
        nodes.sort(key=lambda node: node["node"] != holder)
        addresses = [node[field] for field in ("etcd_address", "etcd_http_address") for node in nodes]
        for address in addresses[:2]:
            wait_for("etcd's API", lambda address=address: _serves(address))
        yield DevCluster(endpoints(banner), status.prefix, *addresses)


@contextmanager
def running_replicated(directory: Path, **variables: str) -> Iterator[list[str]]:
    """Run three nodes that all store the pinned shard, and yield the addresses of their etcd ports."""
    with in_foreground([OSTRAKA, "dev", "--etcd", "--nodes=3", "--base-port=0"], directory, environment() | variables):
        nodes = json.loads((directory / "data" / "cluster.json").read_text())["nodes"]
        addresses = [node["etcd_address"] for node in nodes]
        for address in addresses:
            wait_for("etcd's API", lambda address=address: _serves(address))
        yield addresses
