"""This node's current view of the cluster's nodes: who they are, where they are, and who is waiting to join."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ostraka_server.base.values import ReplicaId
from ostraka_server.rules.membership.directory import Contact, Directory, NodeId, NodeRecord

UNKNOWN = Directory.of_founders(())
"""The directory of a node that does not know its cluster yet."""


class EtcdContact(NamedTuple):
    """The addresses at which a node serves etcd's API. An address is empty if the node does not have that port."""

    grpc: str = ""
    http: str = ""


NO_ETCD_PORTS = EtcdContact()


@dataclass(frozen=True, slots=True)
class Applicant:
    """A node that has contacted this node, but is not in the node directory."""

    record: NodeRecord
    problem: str = ""
    """Why the node cannot be admitted, with the remedy. It is empty for a pending node that can be admitted."""
    free_bytes: int | None = None
    """The node's free disk space beyond its reserve, or None if it is unknown."""


class Roster:
    """The newest node directory that this node has seen, combined with the current addresses of the nodes.

    The mappings are live: they are updated in place, so other components may keep them.
    """

    def __init__(self, own: NodeRecord, directory: Directory = UNKNOWN) -> None:
        self.own = own
        """This node, as it introduces itself to others. Its state is in `directory`, which lacks a pending node."""
        self.directory = directory
        """The newest known node directory. It is empty until the cluster is formed or joined.

        A node that has lost `peers.json` knows only the founders, until a peer or its own replica provides more.
        """
        self.applicants: dict[str, Applicant] = {}
        """The nodes that have recently tried to join, by name."""
        self.founders: frozenset[str] = frozenset()
        """The names of the nodes that formed the cluster."""
        self.etcd_addresses: dict[str, EtcdContact] = {}
        """The addresses of etcd's API that each name has last advertised to this process."""
        self.listeners: list[Callable[[], object]] = []
        """Called when the directory or an address has changed."""
        self._contacts = {own.id: own.contact}
        self._names: dict[ReplicaId, str] = {}
        self._client_addresses: dict[str, str] = {}
        self._reindex_and_notify()

    @property
    def names(self) -> Mapping[ReplicaId, str]:
        """The node name for every replica ID of an admitted node."""
        return self._names

    @property
    def client_addresses(self) -> Mapping[str, str]:
        """The client address of every admitted node, by name."""
        return self._client_addresses

    def contact(self, node: NodeRecord) -> Contact:
        """Return the most recently learned addresses and zone of a node."""
        return self._contacts.get(node.id, node.contact)

    def adopt(self, directory: Directory) -> None:
        """Use a version of the node directory if it is the first one, or newer than the current one."""
        if directory.version > self.directory.version or not self.directory.nodes:
            self.directory = directory
            self._reindex_and_notify()

    def locate(self, node: NodeId, contact: Contact) -> None:
        """Record the current addresses and zone of a node."""
        if self._contacts.get(node) != contact:
            self._contacts[node] = contact
            self._reindex_and_notify()

    def locate_etcd(self, name: str, grpc: object, http: object) -> None:
        """Record where a node serves etcd's API. An address is None if the node does not have that port."""
        before = self.etcd_addresses.get(name, NO_ETCD_PORTS)
        addresses = EtcdContact(str(grpc or ""), str(http or ""))
        self.etcd_addresses[name] = addresses
        if addresses != before:
            self._reindex_and_notify()

    def _reindex_and_notify(self) -> None:
        self._names.clear()
        self._client_addresses.clear()
        for node in self.directory.admitted:
            self._names[node.id] = node.name
            self._names[node.system_replica] = node.name
            self._client_addresses[node.name] = self.contact(node).client_address
        for listener in tuple(self.listeners):
            listener()
