"""The order in which a transaction has written its keys. etcd's watchers receive the events of a revision in it.

Rule 1. An order is recorded only if it differs from the order of the keys.
Rule 2. It is kept as an old version of `ORDER_KEY` that begins and ends at the transaction's revision. It is therefore
flushed, copied, verified and compacted together with the changes that it describes, and is current at no revision.
Reads, row hashes and backups thus never see it, and the digest covers the order of the writes anyway. A metadata record
would instead stay in memory, and would need a compaction of its own.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from ostraka_server.base.values import END, ORDER_KEY, VALUE
from ostraka_server.rules.machine.mvcc.changes import ChangePage, ChangeQuery, KeyChange, revision_of
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.wire.record_pb2 import WriteOrder

_ORDER_KEY_END = ORDER_KEY + b"\0"
"""The end of the range that contains only `ORDER_KEY`."""


def encode_order(spans: Sequence[tuple[bytes, bytes]]) -> bytes | None:
    """Return the encoded order of writes that have these lowest and highest keys, or None if that is the key order."""
    is_key_order = all(earlier_last < later_first for (_, earlier_last), (later_first, _) in pairwise(spans))
    if is_key_order:
        return None

    # Only the bounds of each write are stored, so the size does not depend on the number of deleted keys.
    # An empty last key means that the write has only one key.
    last_keys = [b"" if last == first else last for first, last in spans]
    return WriteOrder(first_keys=[first for first, _ in spans], last_keys=last_keys).SerializeToString()


def revisions_to_order(query: ChangeQuery, page: ChangePage) -> list[int]:
    """Return the revisions whose orders a page needs: those of which the query may select several changes."""
    changes = page.changes
    if not (query.write_order and changes):
        return []

    revisions = {earlier for earlier, later in pairwise(map(revision_of, changes)) if earlier == later}
    if query.from_key or page.next_key:  # Another page has further changes of the first revision.
        revisions.add(revision_of(changes[0]))
    return sorted(revisions)


def find_order(changes: Sequence[KeyChange], revision: int) -> bytes | None:
    """Return the order of one of the revisions in `Machine.last_changes`, if it has any."""
    # The order is the first change of its revision, because `ORDER_KEY` is the lowest key.
    _, key, _, past = changes[bisect_left(changes, (revision,))]
    return past[VALUE] if key == ORDER_KEY and past else None


def with_orders(query: ChangeQuery, page: ChangePage, find: Callable[[int], bytes | None]) -> ChangePage:
    """Return a page with the orders that it needs. `find` returns the order of a revision, if it has any."""
    orders = {}
    for revision in revisions_to_order(query, page):
        order = find(revision)
        if order:
            orders[revision] = order
    return page._replace(orders=orders) if orders else page


def find_orders(layers: Layers, revisions: Sequence[int]) -> Iterator[dict[int, bytes]]:
    """Yield the orders of those of the ascending `revisions` that have one, with one read of the store at a time.

    A flush may happen between two items, because it moves an order only to a layer that the search visits later.
    """
    if not revisions:
        return

    unflushed: dict[int, bytes] = {}
    for overlay in layers.overlays():
        unflushed |= _selected(overlay.orders, revisions)
    yield unflushed

    pending = deque(revision for revision in revisions if revision not in unflushed)
    cursor = None
    while pending:
        after = pending[0] - 1
        last = pending[-1]
        ended_by = last  # An order ends at its own revision, so later runs of the history need not be read.
        found, cursor = layers.base.past_changed(ORDER_KEY, _ORDER_KEY_END, after, last, cursor, ended_by)
        stored = {past[END]: past[VALUE] for past in found}

        # The versions of one key arrive in order, so a revision that the search has passed without a result has none.
        searched_through = last if cursor is None else max(stored, default=0)
        searched = []
        while pending and pending[0] <= searched_through:
            searched.append(pending.popleft())
        yield _selected(stored, searched)


def _selected(orders: Mapping[int, bytes], revisions: Sequence[int]) -> dict[int, bytes]:
    return {revision: orders[revision] for revision in revisions if revision in orders}


def write_indexes(page: ChangePage) -> list[int]:
    """Return for each change the index of the write that made it, or 0 if its revision has no order."""
    finders = {revision: _index_finder(order) for revision, order in page.orders.items()}
    return [finders[revision](key) if revision in finders else 0 for revision, key, _, _ in page.changes]


def _index_finder(encoded: bytes) -> Callable[[bytes], int]:
    """Return a function that maps each changed key of a revision to the index of the write that changed it."""
    order = WriteOrder.FromString(encoded)
    indexes = {key: index for index, key in enumerate(order.first_keys)}

    # Only a delete of several keys has a last key.
    spans = zip(order.first_keys, order.last_keys, strict=True)
    ranges = [(first, last, indexes[first]) for first, last in spans if last]

    def index_of(key: bytes) -> int:
        if key in indexes:
            return indexes[key]
        # If the ranges of two deletes overlap, the earlier one has removed the keys that they share.
        return next(index for first, last, index in ranges if first < key <= last)

    return index_of
