"""Readiness and relays according to the reports. The simulator's test_ready_links.py covers the rest."""

from dataclasses import dataclass

from ostraka_server.routing.peers.links import REPORT_EXPIRY_S, Links
from ostraka_server.wire.replica_pb2 import PeerState, Report
from tests.rigs.clocks import ManualClock


@dataclass
class Connections:
    outgoing: set[str]
    incoming: set[str]

    def is_reachable(self, node: str) -> bool:
        return node in self.outgoing

    def hears(self, node: str) -> bool:
        return node in self.incoming


def links_of_n1(connections: Connections, clock: ManualClock | None = None) -> Links:
    return Links("n1", ("n2", "n3"), 7, connections, clock or ManualClock())


def test_a_confirmation_for_an_earlier_process_does_not_count() -> None:
    links = links_of_n1(Connections({"n2"}, {"n2"}))
    links.receive("n2", Report(peers=[PeerState(node="n1", incarnation=6)]))
    assert "n2 is connected, but has not confirmed that it receives messages from this node" in links.problems()
    links.receive("n2", Report(peers=[PeerState(node="n1", incarnation=7)]))
    assert links.problems() == []


def test_relays_exist_only_to_a_running_node_that_this_node_is_not_linked_to() -> None:
    connections = Connections({"n2"}, {"n2"})
    links, own = links_of_n1(connections), PeerState(node="n1", incarnation=7, is_linked=True)

    def relays(*, n2_reaches_n3: bool) -> list[list[str]]:
        links.receive("n2", Report(peers=[own, PeerState(node="n3", is_linked=n2_reaches_n3)]))
        links.problems()
        return [list(links.relays(node)) for node in ("n1", "n2", "n3", None)]

    assert relays(n2_reaches_n3=False) == [[], [], [], []]
    assert relays(n2_reaches_n3=True) == [[], [], ["n2"], ["n2"]]
    connections.outgoing.add("n3")
    assert relays(n2_reaches_n3=True) == [[], [], ["n2"], ["n2"]], "a link needs both directions"
    connections.incoming.add("n3")
    links.receive("n3", Report(peers=[own]))
    assert relays(n2_reaches_n3=True) == [[], [], [], []]


def test_only_voters_count_and_every_group_needs_its_majority() -> None:
    links = Links("n1", ("n2", "n3", "n4", "n5"), 7, Connections({"n4", "n5"}, {"n4", "n5"}), ManualClock())
    for node in ("n4", "n5"):
        links.receive(node, Report(peers=[PeerState(node="n1", incarnation=7)]))
    links.quorums = [frozenset(("n1", "n4", "n5")), frozenset(("n2", "n3", "n4"))]
    assert links.problems() == ["this node has no connection to n2", "this node has no connection to n3"]
    links.quorums = [frozenset(("n1", "n2", "n4")), frozenset(("n3", "n4", "n5"))]
    assert links.problems() == []


def test_report_is_a_change_only_if_its_links_differ_or_the_last_one_has_expired() -> None:
    clock = ManualClock()
    links, own = links_of_n1(Connections({"n2"}, {"n2"}), clock), PeerState(node="n1", incarnation=7)
    for report in (Report(), Report(peers=[own]), Report(peers=[own], has_joined=True), Report(incarnation=2)):
        assert links.receive("n2", report)
        repeated = Report(notices={"free_bytes": 1})
        repeated.MergeFrom(report)
        assert not links.receive("n2", repeated)
    clock.advance(REPORT_EXPIRY_S + 1)
    assert links.receive("n2", Report(incarnation=2))
