"""Tracks the feature levels that the nodes of a cluster support, as reported in their Hellos.

Rule 1: a node whose release does not support the cluster's level neither sends nor receives replica messages.
Rule 2: a node that learns that its own release does not support the cluster's level stops.
"""

from collections.abc import Iterable
from typing import NamedTuple

from ostraka._protocol.releases import release_of_level
from ostraka._util.clock import Clock
from ostraka_server.base.levels import HIGHEST, MINIMUM, Level, UnknownLevel
from ostraka_server.rules.paxos.formation import PeerRejected
from ostraka_server.wire.replica_pb2 import Hello


class SupportedLevel(NamedTuple):
    """The highest feature level that a node supports, and when it first reported that, on this node's clock."""

    level: int
    since: float


class MemberLevels:
    """Records the feature level of the cluster and the levels that its nodes support."""

    def __init__(self, node: str, clock: Clock) -> None:
        self._clock = clock
        self.known = {node: SupportedLevel(HIGHEST, clock.now())}
        """The feature level that this node supports, and that of each peer that has connected to this process."""
        self.cluster_level: int = Level.FIRST
        """The highest feature level that a group is known to have."""
        self.outdated: frozenset[str] = frozenset()
        """The nodes that do not support the cluster's feature level."""
        self.formed_with: int = Level.FIRST
        """The highest feature level that all nodes supported when this process formed the cluster, if it did."""
        self.requested_level: int = MINIMUM
        """The highest feature level that an operator has requested. Every handshake message propagates it.

        It starts at `MINIMUM`, so that leaders of the previous release finish an upgrade that was still open.
        """
        self.excluded_nodes: frozenset[str] = frozenset()
        """The nodes that the operator has excluded from that request, because they are permanently down."""

    def record_request(self, level: int, without: Iterable[str] = ()) -> None:
        """Record an operator's request for a feature level. Nodes are excluded only from the request for that level."""
        if level > self.requested_level:
            self.requested_level = level
            self.excluded_nodes = frozenset()
        if level == self.requested_level:
            self.excluded_nodes |= frozenset(without)

    def record_node_level(self, node: str, hello: Hello) -> None:
        """Record the highest feature level that a node supports."""
        level = hello.feature_level
        if node not in self.known or self.known[node].level != level:
            self.known[node] = SupportedLevel(level, self._clock.now())

    def receive_hello(self, node: str, hello: Hello) -> None:
        """Record the levels in a peer's Hello.

        Raises PeerRejected if that node does not support the cluster's level, and UnknownLevel if this node does not.
        """
        self.record_node_level(node, hello)
        self.record_request(hello.asked_level, hello.asked_without)
        self.raise_cluster_level(hello.cluster_level)
        if self.cluster_level > HIGHEST:
            raise UnknownLevel(f"node {node} reports that the cluster has feature level {self.cluster_level}")
        self.reject_if_outdated(node)

    def raise_cluster_level(self, level: int) -> None:
        """Record that a group has reached this feature level."""
        self.cluster_level = max(level, self.cluster_level)
        self.outdated = frozenset(node for node, known in self.known.items() if known.level < self.cluster_level)

    def reject_if_outdated(self, node: str) -> None:
        """Raise PeerRejected if the node does not support the cluster's level."""
        if node in self.outdated:
            raise PeerRejected(
                f"{node} runs {release_of_level(self.known[node].level)}, but the cluster has been upgraded to "
                f"{release_of_level(self.cluster_level)}: install that release or a later one on {node}"
            )

    def record_formation(self) -> None:
        """Record that the initial cluster formation is complete, at which point every member has sent a Hello."""
        self.formed_with = min(known.level for known in self.known.values())
