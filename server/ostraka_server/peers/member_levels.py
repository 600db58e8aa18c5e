"""The feature levels that the nodes of a cluster know, as their Hellos tell.

Rule 1: a node whose release does not know the cluster's level is not listened to and gets no messages.
Rule 2: a node that learns that its own release does not know it must not go on.
"""

from __future__ import annotations

from typing import NamedTuple

from ostraka.clock import Clock
from ostraka_server.levels import HIGHEST, Level, UnknownLevel
from ostraka_server.paxos.formation import Stranger
from ostraka_server.wire.replica_pb2 import Hello


class Known(NamedTuple):
    """The highest level that a node knows, and since when it says so, on this node's clock."""

    level: int
    since: float


class MemberLevels:
    """What one node knows of it."""

    def __init__(self, node: str, clock: Clock) -> None:
        self._clock = clock
        self.known = {node: Known(HIGHEST, clock.now())}
        """By node: this one, and those that were heard since it started."""
        self.cluster: int = Level.FIRST
        """The highest level that a group is known to have."""
        self.outdated: frozenset[str] = frozenset()
        """The nodes that do not know it."""
        self.formed_with: int = Level.FIRST
        """What every node knew when the cluster was formed, where this process took part in that."""
        self.asked = 0
        """The highest level to which somebody asked to raise all groups. Every Hello passes it on."""

    def hear(self, node: str, hello: Hello) -> None:
        """Take what a member tells; releases from before feature levels tell nothing.

        Raises Stranger where that node must not take part, UnknownLevel where this one must not."""
        level = hello.feature_level or Level.FIRST
        if node not in self.known or self.known[node].level != level:
            self.known[node] = Known(level, self._clock.now())
        self.asked = max(self.asked, hello.asked_level)
        self.notice(hello.cluster_level)
        if self.cluster > HIGHEST:
            raise UnknownLevel(f"node {node} reports that the cluster has feature level {self.cluster}")
        self.check(node)

    def notice(self, level: int) -> None:
        """A group has this level."""
        self.cluster = max(level, self.cluster)
        self.outdated = frozenset(node for node, known in self.known.items() if known.level < self.cluster)

    def check(self, node: str) -> None:
        """Raises Stranger where the node does not know the cluster's level."""
        if node in self.outdated:
            raise Stranger(
                f"{node} knows feature levels up to {self.known[node].level} and the cluster has {self.cluster}: "
                "install a release on that node that supports the cluster's level"
            )

    def form(self) -> None:
        """The cluster begins. Every member was heard."""
        self.formed_with = min(known.level for known in self.known.values())
