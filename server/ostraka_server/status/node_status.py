"""What a node knows of itself and the others, for those who ask: the Cluster service, health, metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version

from ostraka.clock import Clock
from ostraka.v1.cluster_pb2 import CallSample
from ostraka_server.config import Config
from ostraka_server.coordination.txn.listing import Unfinished
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.peers.connections import Peers
from ostraka_server.peers.handshake import Handshake
from ostraka_server.peers.links import Links
from ostraka_server.shard.divergence import DigestCheck
from ostraka_server.shard.group import Group
from ostraka_server.status.readiness import lacking

STARTUP_S = 60.0
"""How long after opening its groups a node reports itself unhealthy while waiting for some of its shards."""


@dataclass(frozen=True, slots=True)
class MemberView:
    """A node of the cluster, by what it advertises."""

    node: str
    client_address: str
    replica_address: str
    http_address: str
    replicas: Mapping[int, int]
    reachable: bool
    zone: str


class NodeStatus:
    """Read from the loop's thread. `groups` and `hosted` are there once the node serves."""

    def __init__(self, config: Config, peers: Peers, links: Links, handshake: Handshake, clock: Clock) -> None:
        self._config = config
        self._peers = peers
        self._links = links
        self._handshake = handshake
        self._clock = clock
        self._started_at = clock.now()
        self._starting_until: float | None = None
        self.groups: Mapping[int, Group] = {}
        self.hosted: Mapping[int, HostedGroup] = {}
        self.digest_checks: Mapping[int, DigestCheck] = {}
        self.unfinished: Callable[[], Sequence[Unfinished]] = lambda: ()
        """Transactions over several shards, as `Resolver.unfinished`."""
        self.samples: Iterable[CallSample] = ()
        """How its calls went lately, where somebody counts them."""
        self.version = version("ostraka")

    @property
    def cluster_name(self) -> str:
        """As people write it."""
        return self._config.cluster

    @property
    def name(self) -> str:
        """This node's."""
        return self._config.node

    @property
    def cluster(self) -> int:
        """The cluster's id; 0 while it is being formed."""
        members = self._handshake.announcement.members
        return cluster_id(members) if members else 0

    @property
    def uptime_s(self) -> float:
        """Since this process started the node."""
        return self._clock.now() - self._started_at

    @property
    def ready(self) -> bool:
        """Whether every group can serve here and the links to the other nodes work. /readyz lists what is missing."""
        return bool(self.groups) and not lacking(self.groups) and not self._links.problems()

    def is_healthy(self) -> bool:
        """Whether gRPC health may report the node as serving. Call this regularly once the groups are open.

        A starting node must be `ready`, so that a rolling restart can wait for either. After that, or after
        `STARTUP_S`, only the links count, because one failed shard must not take every node out of rotation.
        """
        if not self.groups:
            return False
        now = self._clock.now()
        if self._starting_until is None:
            self._starting_until = now + STARTUP_S
        if now < self._starting_until:
            if not self.ready:
                return False
            self._starting_until = now
        return not self._links.problems()

    @property
    def awaited(self) -> list[str]:
        """The nodes without which this one cannot serve and where it looks for them: "n2 at db2:7501"."""
        missing, members = self._handshake.missing, list(self.members)
        if self.ready or (not missing and 2 * sum(member.reachable for member in members) > len(members)):
            return []
        absent = (member for member in members if member.node in missing or not member.reachable)
        return [f"{member.node} at {member.replica_address}" for member in absent]

    @property
    def members(self) -> Iterator[MemberView]:
        """Every initial member, this node included."""
        recorded = {m.node: dict(m.replicas) for m in self._handshake.announcement.members}
        for number, group in self.groups.items():  # The announcement lacks the shards that splits have created.
            for replica, node in group.members.items():
                recorded.setdefault(node, {})[number] = replica
        for member in self._config.members:
            own = member.node == self._config.node
            hello = self._handshake.known.get(member.node)
            http = str(self._config.advertise_http) if own else hello.http_address if hello else ""
            zone = self._config.zone if own else hello.zone if hello else ""
            yield MemberView(
                node=member.node,
                client_address=str(member.client_address),
                replica_address=str(member.replica_address),
                http_address=http,
                replicas=dict(sorted(recorded.get(member.node, {}).items())),
                reachable=own or self._peers.is_reachable(member.node),
                zone=zone,
            )
