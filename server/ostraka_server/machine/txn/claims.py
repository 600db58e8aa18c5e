"""Claims (intents), which a cross-shard transaction holds from staging a part until resolving it.

Rule 1. No other request may write, or read the current state of, anything that a part writes. No other request may
write anything that a part reads.
Rule 2. Claims cover ranges as well as keys, so no key can appear in a range that was read.
Rule 3. Locks and leases are claimed like keys, each in a separate namespace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from sortedcontainers import SortedDict

from ostraka.v1.exchange_pb2 import BatchRequest
from ostraka.v1.kv_pb2 import Compare, DeleteRequest, Operation, PutRequest, TxnRequest
from ostraka.v1.lock_pb2 import FencedRequest
from ostraka.v1.transaction_pb2 import Part
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.commands.txn_validation import pieces

_KEY, _LEASE, _LOCK = b"k", b"e", b"n"


class Span(NamedTuple):
    """The range [start, end) of keys, leases or locks. The first byte of each bound selects the namespace."""

    start: bytes
    end: bytes
    writes: bool

    @property
    def is_one(self) -> bool:
        """Whether the span contains exactly one key, lease or lock."""
        return len(self.end) == len(self.start) + 1 and self.end[:-1] == self.start and not self.end[-1]

    def within(self, start: bytes, end: bytes) -> Span | None:
        """Return the part of the span that belongs to the shard with the keys [start, end), if any.

        An `end` of b"" means unbounded. Leases belong to every shard.
        """
        space = self.start[:1]
        if space == _LEASE:
            return self
        first = max(self.start, space + start)
        last = min(self.end, space + end) if end else self.end
        return self._replace(start=first, end=last) if first < last else None

    def meets(self, other: Span) -> bool:
        """Return whether the spans conflict, that is, whether they overlap and at least one of them writes."""
        return (self.writes or other.writes) and self.start < other.end and other.start < self.end


def _one(space: bytes, name: bytes, *, writes: bool) -> Span:
    return Span(space + name, space + name + b"\0", writes)


def of_key(key: bytes, *, writes: bool) -> Span:
    """Return the span of one key."""
    return _one(_KEY, key, writes=writes)


def of_lock(name: bytes, *, writes: bool) -> Span:
    """Return the span that protects the holder of a lock."""
    return _one(_LOCK, name, writes=writes)


def of_lease(lease: int, *, writes: bool) -> Span:
    """Return the span that protects the existence of a lease."""
    return _one(_LEASE, lease.to_bytes(8), writes=writes)


def _of_range(key: bytes, range_end: bytes, *, writes: bool) -> Span:
    start, end = key_bounds(key, range_end)
    return Span(_KEY + start, bytes((_KEY[0] + 1,)) if end is None else _KEY + end, writes)


def _of_piece(piece: Any) -> Iterator[Span]:
    kind = type(piece)
    if kind is PutRequest:
        yield of_key(piece.key, writes=True)
    elif kind is DeleteRequest:
        yield _of_range(piece.key, piece.range_end, writes=True)
    elif kind is Compare and piece.HasField("held"):
        yield of_lock(piece.key, writes=False)
    elif kind is Compare or not (piece.revision or piece.at_unix_ms):  # Reads of history need no claim.
        yield _of_range(piece.key, getattr(piece, "range_end", b""), writes=False)


def _of_transaction(request: TxnRequest) -> Iterator[Span]:
    for piece in pieces(request):
        yield from _of_piece(piece)


def _of_operation(operation: Operation) -> Iterator[Span]:
    kind = operation.WhichOneof("request")
    if kind == "leased_put":
        yield of_lease(operation.leased_put.lease, writes=False)
        yield of_key(operation.leased_put.put.key, writes=True)
    elif kind == "txn":  # This is malformed in a part, but claims are checked before a batch is validated.
        yield from _of_transaction(operation.txn)
    elif kind is not None:
        yield from _of_piece(getattr(operation, kind))


def of_part(part: Part) -> Iterator[Span]:
    """Yield the spans of everything that a part of a transaction reads or writes."""
    for check in part.checks:
        for compare in (*check.compares, *check.partial):
            yield from _of_piece(compare)
    for operation in part.operations:
        yield from _of_operation(operation)


def _of_fenced(request: FencedRequest) -> Iterator[Span]:
    for fence in request.fences:
        yield of_lock(fence.name, writes=False)
    yield from _of_what_is_in(request)


def _of_batch(request: BatchRequest) -> Iterator[Span]:
    for command in request.commands:
        yield from _of_what_is_in(command)


def _of_what_is_in(around: Any) -> Iterator[Span]:
    kind = around.WhichOneof("request")
    return spans(kind, getattr(around, kind)) if kind else iter(())


def _keys(writes: bool) -> Callable[[Any], Iterator[Span]]:
    return lambda request: (of_key(key, writes=writes) for key in request.keys)


_SPANS: Final[Mapping[str, Callable[[Any], Iterator[Span]]]] = {
    **dict.fromkeys(("get", "range", "put", "delete"), _of_piece),
    "puts": _keys(writes=True),
    "gets": _keys(writes=False),
    "txn": _of_transaction,
    "leased_put": lambda request: _of_piece(request.put),
    "fenced": _of_fenced,
    "batch": _of_batch,
    **dict.fromkeys(("stage", "commit"), lambda request: of_part(request.part)),
    "acquire": lambda request: iter((of_lock(request.name, writes=True),)),
    "release": lambda request: iter((of_lock(request.name, writes=True),)),
    "revoke": lambda request: iter((of_lease(request.lease, writes=True),)),
}


def spans(kind: str | None, request: Any) -> Iterator[Span]:
    """Yield the spans that a request writes or whose current state it reads.

    The keys and the lock that end with a lease are not included.
    """
    of = _SPANS.get(kind or "")
    return of(request) if of is not None else iter(())


class Claims:
    """All claims in one shard, indexed for conflict checks."""

    def __init__(self) -> None:
        self._ones: SortedDict[bytes, dict[bytes, Span]] = SortedDict()
        self._ranges: dict[bytes, Sequence[Span]] = {}

    def __bool__(self) -> bool:
        return bool(self._ones) or bool(self._ranges)

    def add(self, holder: bytes, claimed: Iterable[Span]) -> None:
        """Record the claims of `holder`, which must not have any yet."""
        ranges = []
        for each in claimed:
            if each.is_one:
                held = self._ones.setdefault(each.start, {})
                held[holder] = each._replace(writes=each.writes or (holder in held and held[holder].writes))
            else:
                ranges.append(each)
        if ranges:
            self._ranges[holder] = ranges

    def remove(self, holder: bytes, claimed: Iterable[Span]) -> None:
        """Remove the claims of `holder`. `claimed` must be everything that was passed to `add`."""
        self._ranges.pop(holder, None)
        for each in claimed:
            if each.is_one and each.start in self._ones:
                held = self._ones[each.start]
                held.pop(holder, None)
                if not held:
                    del self._ones[each.start]

    def conflict_with(self, wanted: Iterable[Span], *, but: bytes = b"") -> bool:
        """Return whether `wanted` conflicts with a claim, ignoring holders whose names start with `but`."""
        return any(
            each.meets(claim) and not (but and holder.startswith(but))
            for each in wanted
            for holder, claim in self._near(each)
        )

    def _near(self, wanted: Span) -> Iterator[tuple[bytes, Span]]:
        if wanted.is_one:
            yield from self._ones.get(wanted.start, {}).items()
        else:
            for start in self._ones.irange(wanted.start, wanted.end, inclusive=(True, False)):
                yield from self._ones[start].items()
        for holder, ranges in self._ranges.items():
            for claim in ranges:
                yield holder, claim
