"""Keeps the files of a development cluster consistent with its current nodes."""

import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ostraka._protocol.certificate_names import NODE_NAME
from ostraka._util import presence
from ostraka.testing._devcluster.plan import (
    CLUSTER,
    Node,
    Placement,
    create_admin_token,
    node_toml,
    plan_named,
    write_cluster_json,
)
from ostraka.testing._devcluster.ports import in_use


@dataclass
class ClusterFiles:
    """The current nodes of a development cluster, and the writer of their node.toml, certificates and cluster.json.

    Once the nodes have changed, every node gets `join` instead of `members`, so that none can form a new cluster.
    """

    nodes: list[Node]
    data_dir: Path
    base_port: int
    split_at: Sequence[str]
    certify: Callable[[Path, Sequence[str]], object]
    """Creates certificates for the named nodes in a directory."""
    founders: int | None = None
    """The number of nodes with which the cluster was formed, or None if its nodes have never changed."""
    placement: Placement | None = None

    @property
    def _has_changed(self) -> bool:
        """Whether a node has ever been added, wiped or removed."""
        return bool(self.founders)

    def write(self) -> None:
        """Write every node's configuration and certificate, and the admin token."""
        self._write_configurations()
        create_admin_token(self.nodes[0].admin_token_file)
        self._certify(self.nodes)

    def write_pids(self, pids: Mapping[str, int | None]) -> None:
        """Write cluster.json."""
        write_cluster_json(self.data_dir / "cluster.json", self.nodes, pids, os.getpid(), self.founders)

    def add(self, name: str) -> Node:
        """Create the files of a new node. It gets free ports if its usual ones are in use."""
        certs = self.nodes[0].certs
        etcd = bool(self.nodes[0].etcd_ports)
        (node,) = plan_named([name], self.data_dir, self.base_port, certs, etcd=etcd)
        if in_use(node.ports):
            (node,) = plan_named([name], self.data_dir, base_port=0, certs=certs, etcd=etcd)
        self._certify([node])
        self._record_change([*self.nodes, node])
        return node

    def wipe(self, node: Node) -> None:
        """Delete the data of a node that is not running."""
        # The nodes stay the same, but they get `join` instead of `members`, so the empty one cannot form a new cluster.
        self._record_change(self.nodes)
        if presence.exists(node.data):
            shutil.rmtree(node.data)

    def forget(self, node: Node) -> None:
        """Drop a node that was removed from the cluster. Its directory is left for the user to inspect."""
        self._record_change([other for other in self.nodes if other != node])

    def _record_change(self, nodes: list[Node]) -> None:
        if not self._has_changed:  # This is the first change, so the current nodes have formed the cluster.
            self.founders = len(self.nodes)
        self.nodes = nodes
        self._write_configurations()

    def _write_configurations(self) -> None:
        for node in self.nodes:
            node.directory.mkdir(parents=True, exist_ok=True)
            partial = node.config_file.with_suffix(".partial")  # A restarting node may be reading the file.
            text = node_toml(
                node,
                self.nodes,
                CLUSTER,
                self.split_at,
                join=self._has_changed,
                placement=self.placement,
                admin_token=True,
                node_names=[NODE_NAME],
            )
            partial.write_text(text, "utf-8")
            partial.replace(node.config_file)

    def _certify(self, nodes: Sequence[Node]) -> None:
        certs = nodes[0].certs
        if certs is not None:
            certs.mkdir(mode=0o700, exist_ok=True)
            self.certify(certs, [node.name for node in nodes])
