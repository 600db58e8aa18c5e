"""Tracks the links between the nodes, to decide whether this node is ready and through which nodes it must relay.

Two nodes are *linked* if messages flow in both directions. Each node learns this from the reports of its peers.

Rule 1: a node is ready only if it is linked to a majority of the voters of each group, counting itself if it votes.
Rule 2: a voter is not ready if its majority has no node to spare, and it is not linked to a voter that one of its
linked peers is linked to. That node is running, so an operator would count on it when stopping another one.
Rule 3: a node that is linked to none of this node's peers counts as down, and does not affect readiness.
Rule 4: a node has *joined* once it has satisfied rules 1 and 2. After that, it disregards nodes that have not joined,
and becomes unready only if a problem lasts for `GRACE_S`. So a restart or a crash does not make other nodes unready.
Rule 5: requests go through a relay only to a node that this node is not linked to, and only if the relay is linked to
both. A node that is down therefore causes no relaying.

A closed connection is noticed within about 1 s, and a link that drops packets silently within 4.5 s.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from ostraka._util.clock import Clock
from ostraka_server.wire.replica_pb2 import Report

REPORT_EXPIRY_S = 3.5
"""A node that has sent no report for this long is considered silent. Reports are sent every second."""

GRACE_S = 10.0
"""How long a connection problem may last before this node becomes unready.

It is longer than all nodes need to notice that one of them has crashed or frozen, and to report that.
"""


class Connections(Protocol):
    """The state of this node's connections. See `connections.Peers`."""

    def is_reachable(self, node: str) -> bool: ...
    def hears(self, node: str) -> bool: ...


@dataclass(frozen=True, slots=True)
class _Received:
    report: Report
    at: float


def _link_state(report: Report) -> tuple[object, ...]:
    return report.incarnation, report.has_joined, list(report.peers)


class Links:
    """Tracks the links of one node, which are connections on which messages flow in both directions."""

    def __init__(
        self, node: str, others: Collection[str], incarnation: int, connections: Connections, clock: Clock
    ) -> None:
        """Create the tracker.

        `others` is a live collection of the peers' names. `incarnation` distinguishes this process from earlier
        processes of the same node.
        """
        self._node = node
        self._others = others
        self.quorums: Collection[frozenset[str]] = ()
        """The names of the voters of each group. While it is empty, all nodes count as voters."""
        self._incarnation = incarnation
        self._connections = connections
        self._clock = clock
        self._received: dict[str, _Received] = {}
        self._has_joined = False
        """Whether the links of this process have ever been free of problems."""
        self._failing_since: float | None = None
        """When the current problems began, or None if there are none."""
        self._relays: dict[str | None, list[str]] = {}
        """The results of `relays`, as of the last call of `problems`."""

    def receive(self, node: str, report: Report) -> bool:
        """Record a report from another node, and return whether it says anything new about the links."""
        earlier = self._latest_report(node)
        self._received = {name: received for name, received in self._received.items() if name in self._others}
        self._received[node] = _Received(report, self._clock.now())
        return earlier is None or _link_state(earlier) != _link_state(report)

    def relays(self, node: str | None) -> Sequence[str]:
        """Return the linked peers that are linked to `node`, if this node is not linked to it. Otherwise return none.

        For None, which stands for an unknown node, return the relays to all nodes.
        """
        return self._relays.get(node, ())

    def report(self) -> Report:
        """Return this node's view of its links, to be sent to the other nodes."""
        report = Report(incarnation=self._incarnation, has_joined=self._has_joined)
        for node in self._others:
            theirs = self._latest_report(node)
            if theirs is not None:
                is_linked = self._is_linked(node)
                report.peers.add(
                    node=node, incarnation=theirs.incarnation, is_linked=is_linked, has_joined=theirs.has_joined
                )
        return report

    def problems(self) -> list[str]:
        """Return the reasons why this node's connections to its peers make it unready.

        Call this regularly and after each report, because it also records whether the node has been ready, times the
        grace period for problems, and updates the relays.
        """
        linked = [node for node in self._others if self._is_linked(node)]
        self._relays = self._find_relays(linked)

        found = self._find_problems(linked)
        now = self._clock.now()
        if not found:
            self._has_joined = True
            self._failing_since = None
            return []

        if self._failing_since is None:
            self._failing_since = now
        is_in_grace_period = self._has_joined and now < self._failing_since + GRACE_S
        return [] if is_in_grace_period else found

    def _find_relays(self, linked: Sequence[str]) -> dict[str | None, list[str]]:
        relays: dict[str | None, list[str]] = {}
        direct = {self._node, *linked}
        for relay in linked:
            report = self._latest_report(relay)
            if report is None:
                continue

            targets = [peer.node for peer in report.peers if peer.is_linked and peer.node not in direct]
            for target in targets:
                relays.setdefault(target, []).append(relay)
            if targets:
                relays.setdefault(None, []).append(relay)
        return relays

    def _find_problems(self, linked: Sequence[str]) -> list[str]:
        lacking: set[str] = set()
        quorums = self.quorums or [frozenset((self._node, *self._others))]
        for voters in quorums:
            unlinked = voters - {self._node, *linked}
            failures_tolerated = (len(voters) - 1) // 2
            spare = failures_tolerated - len(unlinked)
            if spare < 0:
                lacking |= unlinked
            elif spare == 0 and self._node in voters:
                # An operator would count on a running voter when stopping another one, so it must be linked.
                lacking |= {node for node in unlinked if self._counts_as_running(node, linked)}
        return [self._describe(node) for node in sorted(lacking)]

    def _counts_as_running(self, node: str, linked: Iterable[str]) -> bool:
        """Return whether a node that this node cannot reach is running, according to the nodes that it can reach."""
        reports = [report for report in map(self._latest_report, linked) if report is not None]

        # Once this node has joined, it disregards nodes that are still starting, so that a restart does not affect it.
        sightings = (peer for report in reports for peer in report.peers if peer.node == node and peer.is_linked)
        return any(peer.has_joined or not self._has_joined for peer in sightings)

    def _latest_report(self, node: str) -> Report | None:
        """Return the node's last report, unless it has expired or the node has disconnected."""
        received = self._received.get(node)
        if received is None or self._clock.now() > received.at + REPORT_EXPIRY_S:
            return None
        return received.report if self._connections.hears(node) else None

    def _is_linked(self, node: str) -> bool:
        connections = self._connections
        if not (connections.is_reachable(node) and connections.hears(node)):
            return False

        # The peer's report shows whether the messages of this process arrive there.
        report = self._latest_report(node)
        if report is None:
            return False
        return any(peer.node == self._node and peer.incarnation == self._incarnation for peer in report.peers)

    def _describe(self, node: str) -> str:
        connections = self._connections
        if not connections.is_reachable(node):
            return f"this node has no connection to {node}"
        if not connections.hears(node):
            return f"{node} has no connection to this node"
        if self._latest_report(node) is None:
            return f"{node} is connected, but this node receives nothing from it"
        return f"{node} is connected, but has not confirmed that it receives messages from this node"
