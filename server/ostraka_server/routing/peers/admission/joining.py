"""Tracks a pending node's view of the cluster, and explains why the node has not been admitted."""

from dataclasses import dataclass, field
from typing import Final

from ostraka._protocol.health.reports import INIT_COMMAND
from ostraka._util.clock import Clock
from ostraka_server.base.config import Address
from ostraka_server.routing.peers.admission.hellos import Greeting, dialable

EXPIRY_S: Final = 5.0
"""A cluster from which no Hello has arrived for this long is forgotten. A pending node probes once per second."""

CLUSTERS_MAX: Final = 8
ADDRESSES_MAX: Final = 256
FAILURES_SHOWN: Final = 5

_INIT_REMEDY: Final = (
    ": if it has had data, check its data directory and its volume; to replace a lost cluster, run `ostraka restore`; "
    f"to form a new, empty cluster, run `{INIT_COMMAND}`"
)


@dataclass(slots=True)
class _Cluster:
    """A running cluster, as its nodes describe it."""

    heard_at: float = 0.0
    version: int = 0
    """The version of the newest directory that was received, or 0 if there was none."""
    names: frozenset[str] = frozenset()
    addresses: dict[str, dict[Address, None]] = field(default_factory=dict)
    """The addresses of the cluster's nodes, by the node that has reported them."""

    def learn_members(self, greeting: Greeting) -> None:
        """Take the names from the newest directory, or from the founders until a directory is known."""
        directory = greeting.directory
        if directory is None and not self.version:
            self.names = frozenset(founder.node for founder in greeting.announcement.members)
        elif directory is not None and directory.version > self.version:
            self.version = directory.version
            self.names = frozenset(node.name for node in directory.admitted)

    def learn_addresses(self, greeting: Greeting) -> None:
        """Replace the addresses that the sender has reported, and forget those from former members."""
        listed = [greeting.sender]
        if greeting.directory is not None:
            listed += greeting.directory.admitted

        # The addresses that the sender passes on are the most recent, so they come last and override the others.
        reported = [(node.name, dialable(node.contact.replica_address)) for node in listed]
        reported += greeting.addresses.items()
        of_members = {name: address for name, address in reported if address and name in self.names}

        self.addresses[greeting.sender.name] = dict.fromkeys(of_members.values())
        self.addresses = {sender: known for sender, known in self.addresses.items() if sender in self.names}


class Application:
    """The state of this node's request to join a cluster. It is kept only in memory."""

    def __init__(self, node: str, clock: Clock, *, is_founder: bool = False) -> None:
        """Create an empty view. `is_founder` says whether `ostraka init` can form a cluster with this node."""
        self.free_bytes: int | None = None
        """This node's free disk space beyond its reserve, once it has been measured."""
        self._node = node
        self._is_founder = is_founder
        self._clock = clock
        self._clusters: dict[int, _Cluster] = {}
        self._failures: dict[Address, str] = {}
        """Why the last probe of each address has found no member of a cluster."""
        self._objections: dict[Address, str] = {}
        """Why the member at each address would not admit this node."""

    def receive_greeting(self, greeting: Greeting) -> None:
        """Record the Hello of a node that belongs to a running cluster."""
        clusters = self._unexpired_clusters()
        if greeting.cluster not in clusters and len(clusters) >= CLUSTERS_MAX:
            return

        cluster = clusters.setdefault(greeting.cluster, _Cluster())
        cluster.heard_at = self._clock.now()
        cluster.learn_members(greeting)
        cluster.learn_addresses(greeting)

    def record_probe(self, address: Address, *, failure: str = "", objection: str = "") -> None:
        """Record why no member of a cluster was found at an address, or why that member would not admit this node."""
        for texts, text in ((self._failures, failure), (self._objections, objection)):
            texts.pop(address, None)
            if text and len(texts) < ADDRESSES_MAX:
                texts[address] = text

    def forget_all_but(self, addresses: set[Address]) -> None:
        """Forget the results for addresses that are no longer probed."""
        for address in {*self._failures, *self._objections} - addresses:
            self._failures.pop(address, None)
            self._objections.pop(address, None)

    @property
    def addresses(self) -> list[Address]:
        """The addresses of the cluster's nodes. Each of them may lead the system group, which admits nodes."""
        distinct: dict[Address, None] = {}
        for cluster in self._unexpired_clusters().values():
            for reported in cluster.addresses.values():
                distinct.update(reported)
        return list(distinct)[:ADDRESSES_MAX]

    @property
    def cluster(self) -> int:
        """The ID of a running cluster that this node has recently heard from, or 0."""
        return min(self._unexpired_clusters(), default=0)

    @property
    def problem(self) -> str:
        """Why this node must not join any cluster, or an empty string."""
        clusters = self._unexpired_clusters()
        if len(clusters) < 2:
            return ""
        found = " and ".join(f"{number:016x}" for number in sorted(clusters))
        return (
            f"node {self._node} has found different clusters with the same name (IDs {found}), so it joins none of "
            "them: stop the cluster that should not exist, or correct join and restart the node"
        )

    @property
    def waits_for(self) -> str:
        """The reason why this node is still pending, with the remedy."""
        if problem := self.problem:
            return problem
        node = self._node
        cluster = next(iter(self._unexpired_clusters().values()), None)
        if cluster is None:
            failures = sorted(self._failures.items())[:FAILURES_SHOWN]
            causes = "; ".join(f"{address}: {why}" for address, why in failures) or "no other node has responded"
            remedy = _INIT_REMEDY if self._is_founder else ""
            return f"node {node} has no data, and has not found a running cluster to join ({causes}){remedy}"

        if self._objections:
            _, objection = min(self._objections.items())
            return f"node {node} cannot be admitted yet: {objection}"
        if node in cluster.names:
            return (
                f"node {node} has a new data directory and is waiting to replace the former {node}: run `ostraka node "
                f"replace {node}` with another node in --endpoints, or restart the node with its former data directory"
            )
        return (
            f"node {node} is waiting to be admitted: run `ostraka node add {node}` or `ostraka node replace OLD {node}`"
        )

    def _unexpired_clusters(self) -> dict[int, _Cluster]:
        """Forget the clusters that have been silent for `EXPIRY_S`, and return the others by ID."""
        now = self._clock.now()
        self._clusters = {
            number: cluster for number, cluster in self._clusters.items() if now <= cluster.heard_at + EXPIRY_S
        }
        return self._clusters
