"""The dependency graph of transactions, in which an edge means that one transaction must precede another.

The graph also has auxiliary nodes, which are not transactions and serve only to reduce the number of edges.
"""

from typing import Final

# Each edge kind is one bit. If an edge has several kinds, the lowest bit is the simplest to explain.
WW: Final = 1
"""A write-write edge: the target transaction wrote the version that follows the source's version."""
WR: Final = 2
"""A write-read edge: the target transaction read a version that the source wrote."""
PROCESS: Final = 4
"""A process edge: the same process started the target transaction after the source had returned."""
REALTIME: Final = 8
"""A real-time edge: the source transaction had returned before the target was called."""
RW: Final = 16
"""A read-write edge: the target transaction wrote a version after the one that the source read."""
ONWARD: Final = 32
"""An edge out of an auxiliary node, which is not a transaction. It continues the edge that led into that node."""

DATA: Final = WW | WR | RW
NAMES: Final = {WW: "ww", WR: "wr", RW: "rw", PROCESS: "process", REALTIME: "realtime"}


class Graph:
    """A directed graph of dependencies between transactions, which are its nodes and are numbered from 0.

    Higher numbers are auxiliary nodes, which serve only to reduce the number of edges.
    """

    def __init__(self, transactions: int) -> None:
        self.transactions = transactions
        self.out: list[dict[int, int]] = [{} for _ in range(transactions)]
        """For each node, a mapping from the targets of its edges to the bit mask of their kinds."""

    def add(self, source: int, target: int, kind: int) -> None:
        """Add an edge of `kind` from `source` to `target`. An edge from a node to itself is ignored."""
        if source != target:
            edges = self.out[source]
            edges[target] = edges.get(target, 0) | kind

    def auxiliary(self) -> int:
        """Add a node that represents no transaction to the dependency graph, and return its number.

        Routing edges through it connects M transactions to N others with M + N edges instead of M * N.
        """
        self.out.append({})
        return len(self.out) - 1
