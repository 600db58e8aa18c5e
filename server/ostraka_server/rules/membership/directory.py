"""The node directory: the nodes that belong to the cluster, or once did.

The system group stores it under one key, and every change is a conditional write that increments its version. A stored
version never changes, so nodes may pass it to each other and simply keep the highest one.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum
from ipaddress import ip_address

from google.protobuf.message import DecodeError

from ostraka_server.base.values import ReplicaId
from ostraka_server.wire import membership_pb2 as wire

DIRECTORY_KEY = b"nodes"
"""The key of the node directory in the system group, whose keys clients cannot access."""

DIRECTORY_BYTES_MAX = 300 << 10
"""No node is admitted beyond this size, which thousands of replacements reach. Every Hello must hold the directory and
two log positions for each of its nodes, and a Hello that is too large would disconnect all nodes."""

USUAL_REPLICATION_FACTOR = 3
"""The factor of a new cluster, unless its settings or its five founders call for another one."""

LINEAGE_SHIFT = 32
"""A recovery raises the directory's version at this bit position and above, so that no lost version is reused."""

RECOVERIES_SHIFT = 44
"""The bits of the directory's version at this position and above count the recoveries."""

CANCELLED_EPOCH = 0
"""The epoch of a cancelled `RequestedMove`. No group is in this epoch, so the request is never executed."""

NodeId = ReplicaId
"""A node is identified by the replica ID that it uses in all shards. It is generated with the data directory."""


class MalformedDirectory(ValueError):
    """The bytes are not a valid node directory."""


class State(IntEnum):
    """The state of an admitted node. A pending node is not in the directory, so that joining alone changes nothing."""

    ACTIVE = wire.NodeRecord.ACTIVE
    LEAVING = wire.NodeRecord.LEAVING
    """The node still takes part, while its votes are moved to other nodes."""
    REMOVED = wire.NodeRecord.REMOVED
    """No group depends on the node any more, and the other nodes reject it."""


@dataclass(frozen=True, slots=True)
class Contact:
    """The advertised addresses and the zone of a node. They are hints, and an unknown value is empty."""

    replica_address: str = ""
    client_address: str = ""
    http_address: str = ""
    zone: str = ""

    @property
    def host(self) -> str:
        """The host of the replica address. It is empty if that is unknown, or is local, as in a development cluster."""
        host = self.replica_address.rpartition(":")[0].strip("[]").lower()
        with suppress(ValueError):
            return "" if ip_address(host).is_loopback else host
        return "" if host == "localhost" else host


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """One node of the directory. A node that replaces another one may have the same name, but never the same ID."""

    id: NodeId
    system_replica: ReplicaId
    name: str
    contact: Contact = Contact()
    """The node's addresses when it was admitted. `Roster.contact` has the current ones."""
    state: State = State.ACTIVE
    successor: NodeId = 0
    """The node that replaces this one, or 0."""
    changed_in: int = 0
    """The version of the directory that last changed this record."""
    drain_ms: int = 0
    """How long the node is drained from the last change of this record on, or 0 if it is not drained."""

    @property
    def is_drained(self) -> bool:
        """Whether an operator has announced that the node may stop for maintenance."""
        return bool(self.drain_ms)

    def replica_in(self, group: int) -> ReplicaId:
        """Return the ID of the node's replica in a group. Group 0 is the system group."""
        return self.id if group else self.system_replica


@dataclass(frozen=True, slots=True)
class RequestedMove:
    """An operator's request to move one replica of a group."""

    group: int
    epoch: int
    """The request is pending while the group is in this epoch."""
    source: NodeId
    target: NodeId
    made_in: int
    """The version of the directory that recorded the request."""


@dataclass(frozen=True, slots=True)
class Directory:
    """One version of the node directory. Version 0 lists the founders, and is never stored."""

    version: int
    nodes: tuple[NodeRecord, ...]
    """All nodes in the order of their admission, including removed ones."""
    replication_factor: int
    paused: bool = False
    """Whether an operator has paused automatic placement."""
    requested_moves: tuple[RequestedMove, ...] = ()
    """The latest move that an operator has requested for each group, until it expires."""
    recovery: bytes = b""
    """The latest recovery from the loss of a quorum, as a serialized `RecoveryPlan`."""
    retired_shards: int = 0
    """Shard numbers up to this one may have been used by splits that a recovery has lost."""
    leader_zones: tuple[str, ...] = ()
    """The zones in which the shards should have their leaders, the most preferred one first."""
    occupants: Mapping[str, NodeRecord] = field(init=False, repr=False, compare=False)
    """The admitted node that uses each name. During a replacement under one name, only the new node can connect."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "occupants", {node.name: node for node in self.admitted})

    @classmethod
    def of_founders(cls, founders: Iterable[NodeRecord]) -> Directory:
        """Return the directory of a cluster that has not stored one yet.

        Every founder has every shard. The factor keeps that fault tolerance, unless the cluster is known to be new.
        """
        nodes = tuple(founders)
        return cls(0, nodes, max(USUAL_REPLICATION_FACTOR, len(nodes)))

    @property
    def is_stored(self) -> bool:
        """False for version 0, which each node derives from the founders."""
        return self.version > 0

    @property
    def lineage(self) -> int:
        """The upper bits of the version, which every recovery raises and nothing else changes."""
        return self.version >> LINEAGE_SHIFT

    @property
    def recoveries(self) -> int:
        """The number of recoveries from a lost quorum that the cluster has had."""
        return self.version >> RECOVERIES_SHIFT

    @property
    def admitted(self) -> list[NodeRecord]:
        """The nodes that take part in the cluster: the active and the leaving ones."""
        return [node for node in self.nodes if node.state is not State.REMOVED]

    def in_state(self, state: State) -> list[NodeRecord]:
        """Return the nodes that have this state."""
        return [node for node in self.nodes if node.state is state]

    def node(self, replica: ReplicaId) -> NodeRecord | None:
        """Return the node that has this node ID or replica ID, or None."""
        return next((node for node in self.nodes if replica in (node.id, node.system_replica)), None)

    def named(self, name: str) -> NodeRecord | None:
        """Return the admitted node with this name, or None. During a replacement under one name, it is the new node."""
        return self.occupants.get(name)

    def zone_rank(self, zone: str) -> int:
        """Return the number of zones that are preferred to this one for leaders."""
        return self.leader_zones.index(zone) if zone in self.leader_zones else len(self.leader_zones)

    def with_nodes(self, *changed: NodeRecord) -> Directory:
        """Return the next version, in which these records are added or replace those with the same IDs."""
        version = self.version + 1
        nodes = {node.id: node for node in self.nodes}
        nodes.update({node.id: replace(node, changed_in=version) for node in changed})
        return replace(self, version=version, nodes=tuple(nodes.values()))

    def encode(self) -> bytes:
        """Return the serialized directory."""
        stored = wire.Directory(
            version=self.version,
            replication_factor=self.replication_factor,
            paused=self.paused,
            recovery=self.recovery,
            retired_shards=self.retired_shards,
            leader_zones=self.leader_zones,
        )
        for move in self.requested_moves:
            stored.requested_moves.add(**asdict(move))
        for node in self.nodes:
            stored.nodes.add(
                id=node.id,
                system_replica=node.system_replica,
                name=node.name,
                contact=encode_contact(node.contact),
                state=node.state.name,
                successor=node.successor,
                changed_in=node.changed_in,
                drain_ms=node.drain_ms,
            )
        return stored.SerializeToString()

    @classmethod
    def decode(cls, data: bytes) -> Directory:
        """Parse the result of `encode`. Raises MalformedDirectory."""
        try:
            stored = wire.Directory.FromString(data)
            nodes = tuple(map(_decode_node, stored.nodes))
        except (DecodeError, ValueError) as error:
            raise MalformedDirectory("the node directory cannot be decoded") from error

        ids = [replica for node in nodes for replica in (node.id, node.system_replica)]
        if not ids or 0 in ids or len(set(ids)) < len(ids):
            raise MalformedDirectory("the node directory is empty, or has a replica ID that is 0 or not unique")

        moves = (
            RequestedMove(move.group, move.epoch, move.source, move.target, move.made_in)
            for move in stored.requested_moves
        )
        return cls(
            version=stored.version,
            nodes=nodes,
            replication_factor=stored.replication_factor,
            paused=stored.paused,
            requested_moves=tuple(moves),
            recovery=stored.recovery,
            retired_shards=stored.retired_shards,
            leader_zones=tuple(stored.leader_zones),
        )


def _decode_node(stored: wire.NodeRecord) -> NodeRecord:
    return NodeRecord(
        id=stored.id,
        system_replica=stored.system_replica,
        name=stored.name,
        contact=decode_contact(stored.contact),
        state=State(stored.state),
        successor=stored.successor,
        changed_in=stored.changed_in,
        drain_ms=stored.drain_ms,
    )


def encode_contact(contact: Contact) -> wire.Contact:
    """Convert a node's addresses and zone to their protobuf form."""
    return wire.Contact(
        replica_address=contact.replica_address,
        client_address=contact.client_address,
        http_address=contact.http_address,
        zone=contact.zone,
    )


def decode_contact(contact: wire.Contact) -> Contact:
    """Convert the protobuf form of a node's addresses and zone."""
    return Contact(contact.replica_address, contact.client_address, contact.http_address, contact.zone)
