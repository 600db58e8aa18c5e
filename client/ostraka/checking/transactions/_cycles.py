"""Finds the shortest cycles in the dependency graph of transactions, and names the isolation anomaly of each."""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from ostraka.checking.transactions._anomaly import Order, Phenomenon
from ostraka.checking.transactions._components import components, cyclic_components
from ostraka.checking.transactions._graph import DATA, ONWARD, PROCESS, REALTIME, RW, WR, WW, Graph

STATES_MAX = 300_000
"""The maximum number of states visited in one search for a dependency cycle, which bounds the running time.

The limit applies to each kind of cycle in each strongly connected component. If it is reached, the reported cycle may
not be the shortest, or may be of a less severe kind.
"""


_OUTSIDE_RANK = -1
"""The rank of a node outside the component that is being searched. It is below all others, so the node is skipped."""


class Edge(NamedTuple):
    """One edge of a dependency cycle: transaction number `source` must precede transaction number `target`."""

    source: int
    kind: int
    target: int


class Cycle(NamedTuple):
    """A cycle of dependencies between transactions, which rules out a serial order, and the anomaly that it shows."""

    phenomenon: Phenomenon
    order: Order
    edges: tuple[Edge, ...]


class _Pattern(NamedTuple):
    """A kind of dependency cycle to search for, as bit masks of the kinds allowed for its first and its other edges."""

    first_kind: int
    later_kinds: int
    rw_apart: bool = False
    """Whether consecutive read-write (anti-dependency) edges are forbidden."""


_PATTERNS = (
    _Pattern(first_kind=WW, later_kinds=WW),  # G0
    _Pattern(first_kind=WR, later_kinds=WW | WR),  # G1c
    _Pattern(first_kind=RW, later_kinds=WW | WR),  # G-single
    _Pattern(first_kind=RW, later_kinds=WW | WR | RW, rw_apart=True),  # G-nonadjacent
    _Pattern(first_kind=RW, later_kinds=WW | WR | RW),  # G2-item
)
"""The kinds of dependency cycles to search for, most severe first."""
_ORDER_KINDS = {Order.DATA: 0, Order.PROCESS: PROCESS, Order.REALTIME: PROCESS | REALTIME}
"""The kinds of edges that each ordering guarantee adds to the data dependencies."""


def find_cycles(graph: Graph, order: Order) -> list[Cycle]:
    """Return the shortest dependency cycle found in `graph` for each kind of isolation anomaly.

    Cycles that use only data dependencies are preferred. Only the most severe anomaly of each strongly connected
    component is reported, because the others are often its consequences. The result is empty only if no cycle
    contradicts the ordering guarantee `order`.
    """
    # All further work is limited to the nodes that lie on some cycle. A correct history has none.
    everything = range(len(graph.out))
    in_cycles = [node for component in cyclic_components(graph, everything, _edge_kinds(order)) for node in component]

    # The guarantees are tried from the weakest up to `order`, and the first cycle of each phenomenon is kept.
    orders = list(Order)
    best: dict[Phenomenon, Cycle] = {}
    for wanted in orders[: orders.index(order) + 1]:
        shortest: dict[Phenomenon, Cycle] = {}
        for component in cyclic_components(graph, in_cycles, _edge_kinds(wanted)):
            cycle = _most_severe_cycle(graph, component, wanted)
            known = shortest.get(cycle.phenomenon)
            if known is None or len(cycle.edges) < len(known.edges):
                shortest[cycle.phenomenon] = cycle
        for phenomenon, cycle in shortest.items():
            best.setdefault(phenomenon, cycle)
    return list(best.values())


def _edge_kinds(order: Order) -> int:
    """Return the bit mask of the kinds of dependency edges that count when checking the ordering guarantee `order`."""
    return DATA | ONWARD | _ORDER_KINDS[order]


def _most_severe_cycle(graph: Graph, component: list[int], order: Order) -> Cycle:
    """Return the shortest dependency cycle of the most severe isolation anomaly in a strongly connected `component`."""
    for pattern in _PATTERNS:
        edges = _Search(graph, component, pattern, pattern.later_kinds | _ORDER_KINDS[order]).shortest()
        if edges:
            return _classify(edges)
    raise AssertionError(
        "bug in the serializability checker: found no cycle in a strongly connected component; please report it"
    )


def _classify(edges: tuple[Edge, ...]) -> Cycle:
    """Determine from a dependency cycle's edges which isolation anomaly it shows, such as G0 or G-single."""
    kinds = [edge.kind for edge in edges]
    if REALTIME in kinds:
        order = Order.REALTIME
    elif PROCESS in kinds:
        order = Order.PROCESS
    else:
        order = Order.DATA

    # The index -1 makes the last edge the predecessor of the first.
    rw_after_rw = any(kinds[at - 1] == kinds[at] == RW for at in range(len(kinds)))
    if kinds.count(RW) > 1:
        phenomenon = Phenomenon.G2_ITEM if rw_after_rw else Phenomenon.G_NONADJACENT
    elif RW in kinds:
        phenomenon = Phenomenon.G_SINGLE
    else:
        phenomenon = Phenomenon.G1C if WR in kinds else Phenomenon.G0
    return Cycle(phenomenon, order, edges)


class _State(NamedTuple):
    """A state of the breadth-first search for a dependency cycle: the graph node reached, and how it was reached."""

    node: int
    after_rw: bool
    """Whether the last edge was a read-write (anti-dependency) edge that no other such edge may follow."""


class _Arrival(NamedTuple):
    """The edge by which the search has reached a state, and the state from which it came."""

    edge: Edge
    before: _State


class _Search:
    """Searches one strongly connected component of the dependency graph for cycles with given kinds of edges."""

    def __init__(self, graph: Graph, component: list[int], pattern: _Pattern, later_kinds: int) -> None:
        self._graph = graph
        self._pattern = pattern
        self._later_kinds = later_kinds
        """The kinds of edges that may follow the first one: those of the pattern and of the ordering guarantee."""
        ranked = enumerate(components(graph, component, later_kinds | ONWARD))
        self._rank = {node: rank for rank, nodes in ranked for node in nodes}
        """The topological rank of each node. An edge that may continue a cycle never leads to a higher rank.

        A search therefore visits only the nodes whose ranks lie between those of the ends of its first edge.
        """
        self._states_left = STATES_MAX

    def shortest(self) -> tuple[Edge, ...]:
        """Return the cycle with the fewest transactions, or an empty tuple if there is none."""
        best: tuple[Edge, ...] = ()
        for first in self._first_edges():
            if len(best) == 2 or self._states_left <= 0:  # No cycle has fewer than two edges.
                break
            longest = len(best) - 1 if best else len(self._rank)
            shorter = self._shortest_through(first, longest)
            if shorter:
                best = shorter
        return best

    def _first_edges(self) -> Iterator[Edge]:
        """Yield the edges that can start a dependency cycle: those whose source may be reachable from their target."""
        first_kind = self._pattern.first_kind
        for source in sorted(self._rank):
            for target, kinds in self._graph.out[source].items():
                if kinds & first_kind and self._rank.get(target, _OUTSIDE_RANK) >= self._rank[source]:
                    yield Edge(source, first_kind, target)

    def _shortest_through(self, first: Edge, longest: int) -> tuple[Edge, ...]:
        """Return the shortest cycle that starts with `first`, or an empty tuple if none has at most `longest` edges.

        The search is breadth-first. Edges to auxiliary nodes, which are not transactions, have length 0.
        """
        # If read-write edges must be apart, the first edge is one. Neither the second edge nor the last edge, which
        # precedes the first one in the cycle, may then be another.
        begin = _State(first.target, after_rw=self._pattern.rw_apart)
        goal = _State(first.source, after_rw=False)
        queue = deque([(self._cost(first.target), begin, _Arrival(first, begin))])
        came_by: dict[_State, _Arrival] = {}
        while queue:
            length, state, arrival = queue.popleft()
            if state in came_by or length > longest:
                continue
            came_by[state] = arrival
            if state == goal:
                return self._path_between_transactions(came_by, state, begin)

            # An edge of length 0 goes to the front, so that the queue stays ordered by length.
            self._states_left -= 1
            for edge, after in self._steps(state, self._rank[first.source]):
                cost = self._cost(after.node)
                if cost:
                    queue.append((length + cost, after, _Arrival(edge, state)))
                else:
                    queue.appendleft((length, after, _Arrival(edge, state)))
        return ()

    def _steps(self, state: _State, lowest: int) -> Iterator[tuple[Edge, _State]]:
        """Yield each edge that can extend the cycle search from `state`, with the search state that it leads to.

        Nodes with a topological rank below `lowest` are skipped, because they cannot lead back to the start.
        """
        allowed = self._later_kinds | ONWARD
        if state.after_rw:
            allowed &= ~RW
        for target, kinds in self._graph.out[state.node].items():
            kind = kinds & allowed
            if kind and self._rank.get(target, _OUTSIDE_RANK) >= lowest:
                kind &= -kind  # Keep the lowest bit, which is the kind that is simplest to explain.
                is_restricting = self._pattern.rw_apart and kind == RW
                after_rw = state.after_rw if kind == ONWARD else is_restricting
                yield Edge(state.node, kind, target), _State(target, after_rw)

    def _is_transaction(self, node: int) -> bool:
        return node < self._graph.transactions

    def _cost(self, node: int) -> int:
        """Return the length of an edge that leads to `node`."""
        return 1 if self._is_transaction(node) else 0

    def _path_between_transactions(
        self, came_by: dict[_State, _Arrival], state: _State, begin: _State
    ) -> tuple[Edge, ...]:
        """Return the edges between transactions on the path from `begin` to `state`.

        Consecutive edges through auxiliary nodes, which are not transactions, are merged into one.

        The result is empty if the path visits a transaction twice.
        """
        backwards = [came_by[state].edge]
        while state != begin:
            state = came_by[state].before
            backwards.append(came_by[state].edge)

        edges: list[Edge] = []
        source = 0
        kind = 0
        for edge in reversed(backwards):
            # A merged edge has the source and the kind of its first part, and the target of its last one.
            if self._is_transaction(edge.source):
                source = edge.source
                kind = edge.kind
            if self._is_transaction(edge.target):
                edges.append(Edge(source, kind, edge.target))

        sources = {edge.source for edge in edges}
        return tuple(edges) if len(sources) == len(edges) else ()
