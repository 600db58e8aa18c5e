"""The node names, ports and files of a development cluster."""

import json
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ostraka._protocol import tokens
from ostraka._util import presence
from ostraka._util.atomic_file import replacing
from ostraka.testing._devcluster.ports import HOST, find_free

CLUSTER = "dev"
ADMIN_TOKEN = "admin.token"
NAME = re.compile("n[1-9][0-9]?")
"""The names of nodes. Higher numbers would make their client ports collide with replica ports."""

# These are the offsets of a node's other ports from its client port.
REPLICA_PORTS = 100
HTTP_PORTS = 2000
ETCD_PORTS = 200
ETCD_HTTP_PORTS = 300

FACTORS = (1, 3, 5, 7)
"""The replication factors that a cluster accepts."""


@dataclass(frozen=True, slots=True)
class Node:
    """One node of a development cluster. Its directory contains `node.toml`, `node.log` and the data in `data/`."""

    name: str
    directory: Path
    client_port: int
    replica_port: int
    http_port: int
    certs: Path | None = None
    """The directory that contains the cluster's certificates, or None without TLS."""
    etcd_ports: tuple[int, ...] = ()
    """The ports of etcd's API over gRPC and over HTTP. There are none if the node does not serve that API."""

    @property
    def endpoint(self) -> str:
        """The address that clients connect to."""
        return f"{HOST}:{self.client_port}"

    @property
    def etcd_address(self) -> str | None:
        """The address of etcd's API over gRPC, or None if the node does not serve it."""
        return f"{HOST}:{self.etcd_ports[0]}" if self.etcd_ports else None

    @property
    def etcd_http_address(self) -> str | None:
        """The address of etcd's API over HTTP, or None if the node does not serve it."""
        return f"{HOST}:{self.etcd_ports[1]}" if self.etcd_ports else None

    @property
    def ports(self) -> tuple[int, ...]:
        return self.client_port, self.replica_port, self.http_port, *self.etcd_ports

    @property
    def data(self) -> Path:
        """The node's data directory."""
        return self.directory / "data"

    @property
    def config_file(self) -> Path:
        return self.directory / "node.toml"

    @property
    def admin_token_file(self) -> Path:
        """The file with the token that acts as an admin on every node of the cluster."""
        return self.directory.parent / ADMIN_TOKEN

    @property
    def command(self) -> list[str]:
        """The command line that runs the node. With -P, it imports nothing from the working directory."""
        return [sys.executable, "-P", "-m", "ostraka_server", "--config", str(self.config_file)]

    @property
    def log_file(self) -> Path:
        """The file that receives the node's standard output and standard error."""
        return self.directory / "node.log"


@dataclass(frozen=True, slots=True)
class Placement:
    """How a new cluster places its shards."""

    replicas: int | None = None
    """The replication factor, or None for the default of the nodes."""
    zones: int | None = None
    """The number of zones, named z1, z2, ..., to which the nodes are assigned in turn."""

    def settings(self, node: Node) -> dict[str, str | int]:
        """Return the settings of a node."""
        found: dict[str, str | int] = {}
        if self.zones:
            zone_index = (_number_of(node.name) - 1) % self.zones
            found["zone"] = f"z{zone_index + 1}"
        if self.replicas:
            found["placement.replicas"] = self.replicas
        return found


@dataclass(frozen=True, slots=True)
class Saved:
    """The nodes of a development cluster, as recorded in cluster.json."""

    names: Sequence[str]
    endpoints: Sequence[str]
    founders: int | None
    """The number of nodes with which the cluster was formed, or None if its nodes have never changed."""
    has_tls: bool


def plan(count: int, data_dir: Path, base_port: int, certs: Path | None = None, *, etcd: bool = False) -> list[Node]:
    """Plan `count` nodes, named n1, n2, ..., in `data_dir`."""
    return plan_named([f"n{i}" for i in range(1, count + 1)], data_dir, base_port, certs, etcd=etcd)


def port_offsets(*, etcd: bool) -> tuple[int, ...]:
    """Return the distance of each port of a node from its client port, in the order of `Node.ports`."""
    offsets = (0, REPLICA_PORTS, HTTP_PORTS)
    if etcd:
        return *offsets, ETCD_PORTS, ETCD_HTTP_PORTS
    return offsets


def plan_named(
    names: Sequence[str], data_dir: Path, base_port: int, certs: Path | None = None, *, etcd: bool = False
) -> list[Node]:
    """Plan the nodes with these names in `data_dir`.

    With base port P, node i uses the ports P+i, P+100+i and P+2000+i, and with `etcd` also P+200+i and P+300+i. If
    P is 0, free ports are chosen.
    """
    offsets = port_offsets(etcd=etcd)
    if not base_port:
        return plan_on(names, data_dir, find_free(len(offsets) * len(names)), certs)
    ports = [base_port + _number_of(name) + offset for name in names for offset in offsets]
    return plan_on(names, data_dir, ports, certs)


def plan_on(names: Sequence[str], data_dir: Path, ports: Sequence[int], certs: Path | None = None) -> list[Node]:
    """Plan the nodes with these names in `data_dir`. `ports` is the concatenation of their `Node.ports`."""
    ports_per_node = len(ports) // len(names)
    nodes = []
    for index, name in enumerate(names):
        client, replica, http, *etcd = ports[index * ports_per_node : (index + 1) * ports_per_node]
        nodes.append(Node(name, data_dir / name, client, replica, http, certs, tuple(etcd)))
    return nodes


def next_name(names: Sequence[str], data_dir: Path) -> str:
    """Return the name for a new node, skipping the directories that removed nodes have left."""
    number = max(map(_number_of, names)) + 1
    while presence.exists(data_dir / f"n{number}"):
        number += 1
    return f"n{number}"


def settings(node: Node, cluster: str) -> dict[str, str]:
    """Return the top-level settings in the node.toml of `node`, except for the member list."""
    etcd = {"listen_etcd": node.etcd_address, "listen_etcd_http": node.etcd_http_address}
    return {
        "cluster": cluster,
        "node": node.name,
        "data_dir": str(node.data),
        "listen_client": node.endpoint,
        "listen_replica": f"{HOST}:{node.replica_port}",
        "listen_http": f"{HOST}:{node.http_port}",
        **{key: address for key, address in etcd.items() if address},
    }


def node_toml(
    node: Node,
    nodes: Sequence[Node],
    cluster: str,
    split_at: Sequence[str] = (),
    *,
    join: bool = False,
    placement: Placement | None = None,
    admin_token: bool = False,
    node_names: Sequence[str] = (),
) -> str:
    """Return the contents of the node's node.toml. `split_at` lists the keys at which shards start.

    With `join`, the node never forms a cluster, and `nodes` only provides the addresses of the existing one. With
    `admin_token`, the node accepts the token in its `admin_token_file`. `node_names` applies only with TLS.
    """
    lines = ["# Generated by `ostraka dev`, which overwrites this file at every start."]
    lines += [_assignment(key, text) for key, text in settings(node, cluster).items()]
    if placement is not None:
        lines += [_assignment(key, value) for key, value in placement.settings(node).items()]
    if admin_token:
        lines.append(_assignment("access.admin_token_file", str(node.admin_token_file)))
    if split_at:
        lines.append(f"split_at = {json.dumps(list(split_at), ensure_ascii=False)}")

    if join:
        others = [other for other in nodes if other != node] or nodes
        addresses = [f"{HOST}:{other.replica_port}" for other in others]
        lines.append(f"join = {json.dumps(addresses)}")
    else:
        for member in nodes:
            lines += ["", "[[members]]", _assignment("node", member.name)]
            lines.append(_assignment("replica_address", f"{HOST}:{member.replica_port}"))
            lines.append(_assignment("client_address", member.endpoint))

    if node.certs is not None:
        files = {"ca": "ca.crt", "cert": f"{node.name}.crt", "key": f"{node.name}.key"}
        lines += ["", "[tls]", *(_assignment(key, str(node.certs / file)) for key, file in files.items())]
        if node_names:
            lines.append(f"node_names = {json.dumps(list(node_names))}")
    return "\n".join(lines) + "\n"


def create_admin_token(file: Path) -> None:
    """Write a new token to a file that only its owner can read, unless the file already contains one."""
    try:
        tokens.read(file)
    except ValueError:
        with replacing(file, 0o600) as out:
            out.write(f"{tokens.generate()}\n".encode())


def write_cluster_json(
    file: Path, nodes: Sequence[Node], pids: Mapping[str, int | None], supervisor: int, founders: int | None = None
) -> None:
    """Write the nodes' addresses and process IDs for use by scripts. The file is replaced atomically.

    `founders` is the number of nodes with which the cluster was formed, or None if its nodes have never changed.
    """
    document = {
        "supervisor_pid": supervisor,
        "founders": founders,
        "tls": nodes[0].certs is not None,
        "admin_token_file": str(nodes[0].admin_token_file),
        "endpoints": [node.endpoint for node in nodes],
        "nodes": [
            {
                "node": node.name,
                "pid": pids[node.name],
                "client_address": node.endpoint,
                "replica_address": f"{HOST}:{node.replica_port}",
                "http_address": f"{HOST}:{node.http_port}",
                "etcd_address": node.etcd_address,
                "etcd_http_address": node.etcd_http_address,
                "directory": str(node.directory),
            }
            for node in nodes
        ],
    }
    partial = file.with_suffix(".partial")
    partial.write_text(json.dumps(document, indent=2) + "\n")
    partial.replace(file)


def nodes_in(file: Path) -> Saved | None:
    """Return the nodes in a cluster.json, or None if it is missing. Raises ValueError if it is malformed."""
    if not presence.exists(file):
        return None
    try:
        document = json.loads(file.read_text("utf-8"))
        names = [node["node"] for node in document["nodes"]]
        founders = document.get("founders")
        has_duplicates = len(set(names)) < len(names)
        if not names or has_duplicates or not all(map(NAME.fullmatch, names)):
            raise ValueError("invalid node names")
        if not isinstance(founders, int | None):
            raise ValueError("invalid number of founders")
        endpoints = [str(node["client_address"]) for node in document["nodes"]]
        return Saved(names, endpoints, founders, bool(document.get("tls")))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"{file} is damaged or was not written by `ostraka dev` ({error!r}): remove it") from error


def _number_of(name: str) -> int:
    return int(name[1:])


def _assignment(key: str, value: str | int) -> str:
    # A JSON string is also a valid TOML string unless it contains DEL, which is not expected in a path.
    return f"{key} = {json.dumps(value, ensure_ascii=False)}"
