"""Buffers the writes of a transaction function, and combines those of one key into a single operation.

The nodes let a transaction write a key only once. An increment that follows no other write stays an increment, so it
cannot conflict. Combining keeps the strictest bound on each side, as the increment's `min` or `max`, or else as a
`check_only` operation before the writes (`counter_bounds.py`).

    earlier write   later write   buffered result
    any             put           the put
    any             delete        the delete
    increment       increment     one increment by the sum
    put             increment     a put of the incremented value
    delete          increment     a put of the amount, because a missing counter is 0
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from operator import index
from typing import Any, Final

from ostraka._aio.transactions.counter_bounds import Bound
from ostraka._protocol.codec import COUNTER_LIMIT, as_bytes
from ostraka._protocol.key_ranges import END_OF_KEYS, next_key
from ostraka._protocol.values import KeyValue
from ostraka.errors import NotACounter
from ostraka.txn import Delete, Increment, Operation, Put
from ostraka.v1 import kv_pb2

_UNCOMMITTED: Final = 0
"""The placeholder for the revisions and version of a key that a transaction reads after its own uncommitted put."""

_COUNTER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
"""The values that the nodes accept as counters, if they are also in range."""


class WriteBuffer:
    """The buffered writes of a transaction, with at most one write per key."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, Put | Increment | None] = {}
        """The transaction's buffered put or increment for each key, or None for a key that it deletes."""
        self._deleted_ranges: list[tuple[bytes, bytes]] = []
        """The key ranges that the transaction deletes, except for keys that it put afterwards."""
        self._bounds: dict[bytes, dict[bool, Bound]] = {}
        """The strictest bounds on each key's stored value, by `Bound.is_min`. No later write removes them."""

    def __len__(self) -> int:
        return len(self._by_key) + len(self._deleted_ranges)

    def put(self, put: Put) -> None:
        """Buffer a put, which replaces any earlier write of the key, apart from an expiry that it keeps."""
        key = as_bytes(put.key)
        if put.keep_ttl and self.has(key):
            earlier = self._by_key.get(key)
            if earlier is None:  # The transaction has deleted the key, and with it the expiry.
                put = Put(key, put.value)
            elif isinstance(earlier, Put):
                put = replace(earlier, value=put.value)
            elif earlier.ttl is not None:  # The earlier write is an increment, whose TTL is only a default.
                put = _PutWithDefaultTtl(key, put.value, ttl=earlier.ttl)
        self._by_key[key] = put

    def increment(self, increment: Increment) -> None:
        """Buffer an increment, combined with any earlier write of the key. Raises NotACounter or OutOfBounds."""
        key = as_bytes(increment.key)
        by = index(increment.by)
        ttl = increment.ttl
        if not self.has(key):
            # The bounds are kept apart from the increment, so that they remain if a later write replaces it.
            is_plain = increment.min is None and increment.max is None
            self._by_key[key] = increment if is_plain else Increment(key, by, ttl=ttl)
            self._keep(Bound.of(key, increment, by))
            return

        earlier = self._by_key.get(key) or Put(key, b"0")  # A deleted key counts as 0.
        if isinstance(earlier, Increment):
            total = _sum(key, earlier.by, by)
            self._by_key[key] = Increment(key, total, ttl=earlier.ttl or ttl)
            self._keep(Bound.of(key, increment, total))
            return

        # The transaction has determined the value itself, so the nodes have nothing to check.
        bound = Bound.of(key, increment, by)
        value = _incremented(key, as_bytes(earlier.value), by, () if bound is None else (bound,))

        # The TTL of an increment applies only if the key has neither an expiry nor a lease.
        if ttl is None or earlier.ttl is not None or earlier.lease is not None:
            self._by_key[key] = replace(earlier, value=value)
        elif earlier.keep_ttl:  # Only the nodes know whether the key has an expiry to keep.
            self._by_key[key] = _PutWithDefaultTtl(key, value, ttl=ttl)
        else:
            self._by_key[key] = Put(key, value, ttl=ttl)

    def _keep(self, bound: Bound | None) -> None:
        """Record a bound, unless the key has a stricter one on the same side."""
        if bound is not None:
            sides = self._bounds.setdefault(bound.key, {})
            earlier = sides.get(bound.is_min)
            # The stricter bound has the smaller margin for every value of the counter, so any value will do.
            if earlier is None or bound.margin(0) <= earlier.margin(0):
                sides[bound.is_min] = bound

    def delete(self, key: bytes, range_end: bytes) -> None:
        """Buffer the deletion of one key or of a range."""
        if not range_end:
            self._by_key[key] = None
            return
        self._deleted_ranges.append((key, range_end))
        overwritten = [written for written in self._by_key if _within(written, key, range_end)]
        for written in overwritten:
            del self._by_key[written]

    def undo_of(self, key: bytes, range_end: bytes) -> Callable[[], None]:
        """Return a function that undoes the next write to a key or range, once the later ones there are undone."""
        keys = [each for each in self._by_key if _within(each, key, range_end)] if range_end else [key]
        writes = {each: self._by_key[each] for each in keys if each in self._by_key}
        bounds = dict(self._bounds.get(key, {}))

        def undo() -> None:
            if range_end:
                self._deleted_ranges.remove((key, range_end))
            else:
                self._by_key.pop(key, None)
                self._bounds[key] = bounds
            self._by_key.update(writes)

        return undo

    def written(self) -> list[tuple[bytes, bytes]]:
        """Return the keys and ranges that are written, each as its start and its range end, which is b"" for a key."""
        return [*((key, b"") for key in self._by_key), *self._deleted_ranges]

    def has(self, key: bytes) -> bool:
        """Return whether a buffered write affects the key."""
        return key in self._by_key or any(_within(key, start, end) for start, end in self._deleted_ranges)

    def replaces(self, key: bytes) -> bool:
        """Return whether the buffered writes determine the key's value, regardless of the stored one."""
        return self.has(key) and not isinstance(self._by_key.get(key), Increment)

    def get(self, key: bytes, stored: KeyValue | None) -> KeyValue | None:
        """Return the result of applying the buffered writes to a stored key. Raises NotACounter or OutOfBounds."""
        write = self._by_key.get(key)
        if write is None:  # The key is either deleted or untouched.
            return None if self.has(key) else stored
        if isinstance(write, Increment):
            bounds = self._bounds.get(key, {}).values()
            value = _incremented(key, b"0" if stored is None else stored.value, write.by, bounds)
        else:
            value = as_bytes(write.value)
        return KeyValue(key, value, _UNCOMMITTED, _UNCOMMITTED, _UNCOMMITTED)

    def deletes_max(self, start: bytes, range_end: bytes) -> float:
        """Return an upper bound, which may be infinite, on the number of keys that are deleted in a range."""
        # An overlapping deleted range can have any number of keys.
        if any(overlap(deleted, (start, range_end)) for deleted in self._deleted_ranges):
            return math.inf
        return sum(write is None and _within(key, start, range_end) for key, write in self._by_key.items())

    def count_kept(self, keys: Iterable[bytes]) -> int:
        """Return how many of these stored keys the transaction does not delete."""
        return sum(self._by_key.get(key) is not None or not self.has(key) for key in keys)

    def apply_to(
        self, found: dict[bytes, KeyValue], start: bytes, range_end: bytes, *, descending: bool
    ) -> Iterator[KeyValue]:
        """Yield the keys of a range in order, after applying the buffered writes to `found`. Raises like `get`."""
        added = (key for key in self._by_key if key not in found and _within(key, start, range_end))
        for key in sorted([*found, *added], reverse=descending):
            kv = self.get(key, found.get(key))
            if kv is not None:
                yield kv

    def operations(self) -> Iterator[Operation[Any]]:
        """Yield the buffered writes as operations.

        Deleted ranges are split around the puts, because a transaction must not both put and delete a key.
        """
        # A bound becomes part of the key's increment if possible, and otherwise a separate check.
        writes = dict(self._by_key)
        for key, sides in self._bounds.items():
            for bound in sides.values():
                bounded = bound.added_to(writes.get(key))
                if bounded is None:
                    yield bound  # It precedes all writes, so it sees the stored value.
                else:
                    writes[key] = bounded

        for key, write in writes.items():
            if write is not None:
                yield write
            elif not any(_within(key, start, end) for start, end in self._deleted_ranges):
                yield Delete(key)

        # Each deleted range becomes the gaps between the keys that were written into it afterwards.
        kept_keys = sorted(key for key, write in self._by_key.items() if write is not None)
        for start, range_end in self._deleted_ranges:
            for key in kept_keys:
                if _within(key, start, range_end):
                    if start < key:
                        yield _DeleteRange(start, key)
                    start = next_key(key)
            if range_end == END_OF_KEYS or start < range_end:
                yield _DeleteRange(start, range_end)


def overlap(first: tuple[bytes, bytes], second: tuple[bytes, bytes]) -> bool:
    """Return whether two spans, each a start and a range end or b"", have a key in common."""
    return first[0] == second[0] or _within(first[0], *second) or _within(second[0], *first)


def _within(key: bytes, start: bytes, range_end: bytes) -> bool:
    return start <= key and (range_end == END_OF_KEYS or key < range_end)


class _DeleteRange(Operation[None]):
    """Deletes a range whose start and end are already in their wire form."""

    writes = True

    def __init__(self, start: bytes, range_end: bytes) -> None:
        self._keys = start, range_end

    def put_into(self, operation: kv_pb2.Operation) -> None:
        operation.delete.key, operation.delete.range_end = self._keys

    def result(self, response: kv_pb2.OperationResponse) -> None:
        return None


class _PutWithDefaultTtl(Put):
    """A put whose `ttl` applies only if the key has no expiry, like that of an increment."""

    def put_into(self, operation: kv_pb2.Operation) -> None:
        super().put_into(operation)
        operation.update.expiry = kv_pb2.UpdateRequest.SET_IF_NONE


def _incremented(key: bytes, value: bytes, by: int, bounds: Iterable[Bound]) -> bytes:
    """Return the value that the nodes would compute for an increment, or raise the error that they would return."""
    if not _COUNTER.fullmatch(value) or not -COUNTER_LIMIT <= int(value) < COUNTER_LIMIT:
        raise NotACounter(f"the value of key {key!r:.100} is not a signed 64-bit integer")
    for bound in bounds:
        bound.check(int(value))
    return b"%d" % _sum(key, int(value), by)


def _sum(key: bytes, first: int, second: int) -> int:
    total = index(first) + index(second)
    if not -COUNTER_LIMIT <= total < COUNTER_LIMIT:
        raise NotACounter(f"adding {second} to key {key!r:.100} would overflow a signed 64-bit integer")
    return total
