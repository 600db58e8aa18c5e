"""Builds the graph of which transactions must precede which, from their data, their clients and real time."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from ostraka.checking.transactions._anomaly import Order
from ostraka.checking.transactions._graph import ONWARD, PROCESS, REALTIME, RW, WR, WW, Graph
from ostraka.checking.transactions._transaction import Key
from ostraka.checking.transactions._versions import NOBODY, Versions

UNREAD = -2
"""A placeholder transaction number for all writers of a key whose values were never read.

Their versions of the key come after all versions that were read.
"""


class Dependency(NamedTuple):
    """A dependency between two transactions that arises from one key."""

    source: int
    target: int
    """The number of the transaction that must come later, or UNREAD for all writers whose values were never read."""
    kind: int
    key: Key
    position: int
    """The position, in the key's version order, of the version that the source transaction wrote or read."""


def dependencies(versions: Versions) -> Iterator[Dependency]:
    """Yield the write-write, write-read and read-write dependencies between the transactions that committed."""
    next_writers = {key: _next_writers(versions, key) for key in versions.orders.keys() | versions.unread.keys()}
    for key, order in versions.orders.items():
        writers = {position: version.writer for position, version in enumerate(order, start=1)}
        committed = [position for position, writer in writers.items() if _took_effect(versions, writer)]
        for earlier, later in pairwise(committed):
            yield Dependency(writers[earlier], writers[later], WW, key, earlier)
        if committed and key in versions.unread:
            last = committed[-1]
            yield Dependency(writers[last], UNREAD, WW, key, last)

    for reader, key, position in versions.reads:
        if position > 0:  # The initial state has no writer.
            writer = versions.orders[key][position - 1].writer
            if _took_effect(versions, writer):
                yield Dependency(writer, reader, WR, key, position)
        if key in next_writers:
            next_writer = next_writers[key][position]
            if next_writer != NOBODY:
                yield Dependency(reader, next_writer, RW, key, position)


def dependency_graph(versions: Versions, order: Order) -> Graph:
    """Return the graph of which transactions must precede which, given their data and the guarantee `order`."""
    graph = Graph(len(versions.transactions))
    _add_data_edges(graph, versions)

    happened = [number for number, took_effect in enumerate(versions.happened) if took_effect]
    if order is not Order.DATA:
        by_process: defaultdict[int, list[int]] = defaultdict(list)
        for number in happened:
            by_process[versions.transactions[number].process].append(number)
        for numbers in by_process.values():
            _add_time_edges(graph, versions, numbers, PROCESS)
    if order is Order.REALTIME:
        _add_time_edges(graph, versions, happened, REALTIME)
    return graph


def _add_data_edges(graph: Graph, versions: Versions) -> None:
    # One auxiliary node stands for all unread writers of a key. An edge to each of them is sound, although their order
    # is unknown, because only further write-write edges lie in between.
    unread_nodes = {key: graph.auxiliary() for key in versions.unread}
    for key, writers in versions.unread.items():
        for writer in writers:
            graph.add(unread_nodes[key], writer, ONWARD)

    for source, target, kind, key, _ in dependencies(versions):
        if target != UNREAD:
            graph.add(source, target, kind)
        elif source not in versions.unread[key]:
            graph.add(source, unread_nodes[key], kind)
        else:  # An edge to the auxiliary node would lead back to the source.
            for writer in versions.unread[key]:
                graph.add(source, writer, kind)


def _next_writers(versions: Versions, key: Key) -> list[int]:
    """Return, for each position in the version order of `key`, the writer of the next version that took effect.

    The element is UNREAD if only unread versions follow, and NOBODY if no later version is known.
    """
    after = UNREAD if key in versions.unread else NOBODY
    following = [after]
    for version in reversed(versions.orders.get(key, [])):
        if _took_effect(versions, version.writer):
            after = version.writer
        following.append(after)
    following.reverse()
    return following


def _took_effect(versions: Versions, writer: int) -> bool:
    return writer != NOBODY and versions.happened[writer]


def _add_time_edges(graph: Graph, versions: Versions, numbers: Iterable[int], kind: int) -> None:
    """Add edges from each transaction in `numbers` to all that started after it returned, using only O(n) edges.

    Each return gets an auxiliary node. It leads to the node of the next return and to the transactions that started in
    between.
    """
    events: list[tuple[float, bool, int]] = []  # Each is (time, is_return, transaction).
    for number in numbers:
        transaction = versions.transactions[number]
        events.append((transaction.call, False, number))  # At equal times, calls sort first and so overlap.
        if transaction.returned is not None:
            events.append((transaction.returned, True, number))

    latest_return_node: int | None = None
    for _, is_return, number in sorted(events):
        if is_return:
            node = graph.auxiliary()
            graph.add(number, node, kind)
            if latest_return_node is not None:
                graph.add(latest_return_node, node, kind)
            latest_return_node = node
        elif latest_return_node is not None:
            graph.add(latest_return_node, number, kind)
