"""The order in which a transaction has written its keys. etcd's watchers receive the events of a revision in it.

Rule 1. An order is recorded only if it differs from the order of the keys.
Rule 2. It is kept as an old version of `ORDER_KEY` that begins and ends at the transaction's revision. It is therefore
flushed, copied, verified and compacted together with the changes that it describes, and is current at no revision.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from ostraka_server.machine.mvcc.changes import ChangePage, ChangeQuery, KeyChange
from ostraka_server.machine.mvcc.layers import Layers
from ostraka_server.values import END, ORDER_KEY
from ostraka_server.wire.record_pb2 import WriteOrder


def order_of(spans: Sequence[tuple[bytes, bytes]]) -> bytes | None:
    """Return the encoded order of writes that have these lowest and highest keys, or None if that is the key order."""
    if all(earlier[1] < later[0] for earlier, later in pairwise(spans)):
        return None
    last_keys = [b"" if last == first else last for first, last in spans]
    return WriteOrder(first_keys=[first for first, _ in spans], last_keys=last_keys).SerializeToString()


def revisions_to_order(query: ChangeQuery, page: ChangePage) -> list[int]:
    """Return the revisions whose orders a page needs: those of which the query may select several changes."""
    changes = page.changes
    if not (query.write_order and changes):
        return []
    revisions = {earlier[0] for earlier, later in pairwise(changes) if earlier[0] == later[0]}
    if query.from_key or page.next_key:
        revisions.add(changes[0][0])
    return sorted(revisions)


def order_in(changes: Sequence[KeyChange], revision: int) -> bytes | None:
    """Return the order of one of the revisions in `Machine.last_changes`, if it has any."""
    _, key, _, past = changes[bisect_left(changes, (revision,))]
    return past[1] if key == ORDER_KEY and past else None


def with_orders(query: ChangeQuery, page: ChangePage, find: Callable[[int], bytes | None]) -> ChangePage:
    """Return a page with the orders that it needs. `find` returns the order of a revision, if it has any."""
    orders = {revision: order for revision in revisions_to_order(query, page) if (order := find(revision))}
    return page._replace(orders=orders) if orders else page


def find_orders(layers: Layers, revisions: Sequence[int]) -> Iterator[dict[int, bytes]]:
    """Yield the orders of those of the ascending `revisions` that have one, with one read of the store at a time.

    A flush may happen between two items, because it moves an order only to a place that the search visits later.
    """
    if not revisions:
        return
    overlays = (overlay.orders for overlay in layers.overlays())
    unflushed = {each: orders[each] for orders in overlays for each in revisions if each in orders}
    yield unflushed
    pending = deque(each for each in revisions if each not in unflushed)
    cursor = None
    while pending:
        found, cursor = layers.base.past_changed(ORDER_KEY, b"\0", pending[0] - 1, pending[-1], cursor, pending[-1])
        stored = {past[END]: past[1] for past in found}
        passed = pending[-1] if cursor is None else max(stored, default=0)
        due = [pending.popleft() for _ in range(bisect_right(pending, passed))]
        yield {each: stored[each] for each in due if each in stored}


def write_indexes(page: ChangePage) -> list[int]:
    """Return for each change the index of the write that made it, or 0 if its revision has no order."""
    finders = {revision: _index_finder(order) for revision, order in page.orders.items()}
    return [finders[revision](key) if revision in finders else 0 for revision, key, _, _ in page.changes]


def _index_finder(encoded: bytes) -> Callable[[bytes], int]:
    order = WriteOrder.FromString(encoded)
    indexes = {key: index for index, key in enumerate(order.first_keys)}
    ranges = [
        (first, last, indexes[first]) for first, last in zip(order.first_keys, order.last_keys, strict=True) if last
    ]

    def index_of(key: bytes) -> int:
        # If the ranges of two deletes overlap, the earlier one has removed the keys that they share.
        return indexes[key] if key in indexes else next(index for first, last, index in ranges if first < key <= last)

    return index_of
