"""Finds strongly connected components with an iterative form of Tarjan's algorithm (1972)."""

from collections.abc import Iterable, Iterator
from typing import Final

from ostraka.checking.transactions._graph import Graph


def cyclic_components(graph: Graph, nodes: Iterable[int], kinds: int) -> Iterator[list[int]]:
    """Yield the strongly connected components of `graph` that contain a cycle, which have at least two nodes."""
    return (component for component in components(graph, nodes, kinds) if len(component) > 1)


def components(graph: Graph, nodes: Iterable[int], kinds: int) -> Iterator[list[int]]:
    """Yield the strongly connected components of the subgraph of `nodes` and edges of `kinds`, in O(nodes + edges).

    An edge between two components always leads to the one that was yielded earlier.
    """
    nodes = list(nodes)
    tarjan = _Tarjan(graph, nodes, kinds)
    for node in nodes:
        yield from tarjan.from_root(node)


_UNDISCOVERED: Final = 0
_DONE: Final = 1 << 62
"""The discovery index that marks a node as finished or excluded in Tarjan's algorithm. It exceeds all others."""


class _Tarjan:
    """A depth-first search with an explicit path, because a history is deeper than Python's limit on recursion."""

    def __init__(self, graph: Graph, nodes: list[int], kinds: int) -> None:
        self._out = graph.out
        self._kinds = kinds
        self._discovered_count = 0
        self._order = dict.fromkeys(nodes, _UNDISCOVERED)
        """Each node's discovery index, from 1. It becomes _DONE once the node's component is complete."""
        self._lowest: dict[int, int] = {}
        """Each node's low-link: the lowest discovery index among the unfinished nodes that it is known to reach."""
        self._stack: list[int] = []

    def from_root(self, root: int) -> Iterator[list[int]]:
        """Yield the strongly connected components that are reachable from `root` and have not been yielded yet."""
        order = self._order
        lowest = self._lowest
        kinds = self._kinds
        if order[root] != _UNDISCOVERED:
            return

        path = [(root, self._enter(root))]
        while path:
            node, edges = path[-1]
            for target, kind in edges:
                if not kind & kinds:
                    continue
                found = order.get(target, _DONE)
                if found == _UNDISCOVERED:
                    path.append((target, self._enter(target)))
                    break
                if found < lowest[node]:
                    lowest[node] = found
            else:  # All edges of the node have been followed.
                path.pop()
                if path:
                    parent, _ = path[-1]
                    lowest[parent] = min(lowest[parent], lowest[node])
                if lowest[node] == order[node]:
                    yield self._complete(node)

    def _enter(self, node: int) -> Iterator[tuple[int, int]]:
        """Mark a node as discovered, and return the target and the kinds of each of its edges."""
        self._discovered_count += 1
        self._order[node] = self._discovered_count
        self._lowest[node] = self._discovered_count
        self._stack.append(node)
        return iter(self._out[node].items())

    def _complete(self, first: int) -> list[int]:
        """Remove the component that begins at the node `first` from the stack, and return it."""
        component: list[int] = []
        while not component or component[-1] != first:
            node = self._stack.pop()
            self._order[node] = _DONE
            component.append(node)
        return component
