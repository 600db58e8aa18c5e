"""The clusters that the programs use in place of etcd."""

import base64
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from ostraka import Client
from tests.e2e.commands import OSTRAKA
from tests.e2e.foreground import endpoints, in_foreground
from tests.e2e.member import environment
from tests.interop.programs import SECONDS_MAX, Programs, until


def fetch(address: str, path: str, body: object = None) -> tuple[int, str]:
    """Return the status and the text of an HTTP GET, or of a POST if there is a JSON `body`. No proxy is used."""
    connection = HTTPConnection(address, timeout=SECONDS_MAX)
    try:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


class Store:
    """A running `ostraka dev --etcd`."""

    def __init__(self, cluster_file: Path, client: Client) -> None:
        self._cluster_file = cluster_file
        self._client = client
        self._dead: str | None = None
        nodes = self._cluster()["nodes"]
        self.native: list[str] = [node["client_address"] for node in nodes]
        self.grpc: list[str] = [node["etcd_address"] for node in nodes]
        self.http: list[str] = [node["etcd_http_address"] for node in nodes]

    def _cluster(self) -> dict[str, Any]:
        return json.loads(self._cluster_file.read_text())

    @property
    def pids(self) -> list[int]:
        return [node["pid"] for node in self._cluster()["nodes"]]

    def ostraka(self, *arguments: str) -> None:
        """Run an `ostraka` command in the cluster's directory."""
        variables = environment() | {"OSTRAKA_ENDPOINTS": ",".join(self.native)}
        directory = self._cluster_file.parents[1]
        subprocess.run([OSTRAKA, *arguments], cwd=directory, env=variables, check=True, timeout=3 * SECONDS_MAX)

    def replace_leader(self) -> None:
        """Kill the leader of the pinned shard, and replace it with an empty node at the same addresses."""
        name = self._cluster()["nodes"][self._leader_index()]["node"]
        self.ostraka("dev", "--data-dir=data", f"--replace-node={name}", "--pending")
        self.ostraka("node", "replace", name)

    def call(self, method: str, **fields: str | int) -> dict[str, Any]:
        """Call a method of the JSON API, such as "kv/range", on a living node. Strings are encoded in base64."""
        request = {
            name: base64.b64encode(value.encode()).decode() if isinstance(value, str) else value
            for name, value in fields.items()
        }
        address = next(address for address in self.http if address != self._dead)
        return json.loads(fetch(address, f"/v3/{method}", request)[1])

    def put(self, key: str, value: str) -> None:
        until(lambda: "header" in self.call("kv/put", key=key, value=value), f"{key} is written")

    def get(self, key: str) -> dict[str, str]:
        """Return the fields of a key that exists."""
        return until(lambda: self.call("kv/range", key=key).get("kvs"), f"{key} is read")[0]

    def _leader_index(self) -> int:
        pinned = self._client.etcd_status().shard

        def leader() -> str:
            return next(shard.leader_address for shard in self._client.shards().shards if shard.shard == pinned)

        return self.native.index(until(leader, "the pinned shard has a leader"))

    @contextmanager
    def leader_killed(self) -> Iterator[None]:
        """Kill the leader of the pinned shard with SIGKILL. It stays dead during the block, and serves afterwards."""
        cluster = self._cluster()
        node = cluster["nodes"][self._leader_index()]
        os.kill(cluster["supervisor_pid"], signal.SIGSTOP)  # The supervisor would restart the node immediately.
        try:
            os.kill(node["pid"], signal.SIGKILL)
            self._dead = node["etcd_http_address"]
            yield
        finally:
            self._dead = None
            os.kill(cluster["supervisor_pid"], signal.SIGCONT)
        until(
            lambda: fetch(node["etcd_http_address"], "/v3/kv/range", {"key": "YQ=="})[0] == 200,
            "the killed node serves again",
        )


@contextmanager
def running_store(directory: Path) -> Iterator[Store]:
    """Run three nodes with the etcd API in a directory."""
    command = [OSTRAKA, "dev", "--etcd", "--nodes=3", "--base-port=0", "--data-dir=data"]
    with (
        in_foreground(command, directory, environment()) as printed,
        Client(endpoints(printed), timeout=SECONDS_MAX) as client,
    ):
        yield Store(directory / "data" / "cluster.json", client)


@dataclass(frozen=True)
class SecuredStore:
    """One node that requires client certificates and enforces access control."""

    native: str
    grpc: str
    """The address of etcd's API, also for JSON."""
    certificates: Path
    access: Any
    """The `access` of an admin's client."""

    def copy_certificates(self, client: str, programs: Programs) -> list[str]:
        """Give the programs the nodes' CA, and a client's certificate and key. Return the three paths."""
        return programs.copy_certificates(self.certificates, client)
