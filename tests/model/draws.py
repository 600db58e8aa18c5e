"""Generates random requests, some of them malformed. Few keys and short values make them interact.

It draws only integers and choices, because Hypothesis also acts as the random source, and its floats are not uniform.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

from ostraka.v1.kv_pb2 import (
    CompactRequest,
    DeleteRequest,
    GetRequest,
    GetsRequest,
    IncrementRequest,
    LeasedPutRequest,
    PutRequest,
    PutsRequest,
    RangeRequest,
    UpdateRequest,
)
from tests.model.shard import GRANTED_IDS, TTL_MS, Shard

KEYS = (b"\0", b"a", b"a\0", b"ab", b"abc", b"b", b"ba", b"c", b"d", b"e", b"\xff", b"\xff\xff")
ENDS = (b"", b"\0", b"\0", b"b", b"c", b"e", *KEYS)
VALUES = (b"", b"1", b"2", b"a longer value, which counts for more bytes than its key does")
UNKNOWN_ENUM_VALUE = 7
"""A number that is not a value of any enum."""

type Options = dict[str, Any]


class Draws:
    """Draws requests for a shard whose leader's clock shows `wall_ms`."""

    def __init__(self, rng: Random, shard: Shard, wall_ms: int) -> None:
        self.rng = rng
        self._shard = shard
        self._wall_ms = wall_ms
        self._favorite = rng.choice(KEYS) if self.one_in(3) else None
        """A key that most draws return, so that one request names it in several roles."""

    def one_in(self, number: int) -> bool:
        return self.rng.randrange(number) == 0

    def key(self) -> bytes:
        if self._favorite is not None and not self.one_in(4):
            return self._favorite
        return b"" if self.one_in(50) else self.rng.choice(KEYS)

    def value(self) -> bytes:
        return self.rng.choice(VALUES)

    def span(self) -> Options:
        """Draw a key and a range end, which is only rarely before the key."""
        key, end = self.key(), self.rng.choice(ENDS)
        if b"\0" < end < key and not self.one_in(20):
            key, end = end, key
        return {"key": key, "range_end": end}

    def recent(self) -> int:
        """Draw a revision, usually a recent one and occasionally a future one."""
        revision = self._shard.revision
        earlier = self.rng.randrange(revision + 2) if self.one_in(4) else self.rng.randrange(10)
        return max(0, revision + 1 - earlier)

    def clients(self) -> Sequence[int]:
        """Return the registered clients."""
        return tuple(self._shard.sessions.clients)

    def answered_below(self, client: int) -> int:
        """Return the last `answered_below` that a client sent, or 1 for an unknown client."""
        known = self._shard.sessions.clients.get(client)
        return known.answered_below if known else 1

    def past(self) -> Options:
        """Draw the revision option of a read. Half of the reads are at the current revision."""
        return {"revision": self.recent()} if self.one_in(2) else {}

    def past_or_time(self) -> Options:
        return {"at_unix_ms": self._wall_ms - self.rng.randrange(-2000, 9000)} if self.one_in(8) else self.past()

    def get(self, when: Options) -> GetRequest:
        return GetRequest(key=self.key(), **when)

    def range(self, when: Options) -> RangeRequest:
        options = self.span() | self._order() | self._filters()
        return RangeRequest(
            limit=self.rng.choice((0, 0, 1, 2, 5)),
            keys_only=self.one_in(4),
            count_only=self.one_in(4),
            without_count=self.one_in(4),
            **options,
            **when,
        )

    def put(self) -> PutRequest:
        return PutRequest(key=self.key(), value=self.value(), prev_kv=self.one_in(4))

    def lease(self) -> int:
        return self.rng.choice(GRANTED_IDS)

    def leased_put(self) -> LeasedPutRequest:
        return LeasedPutRequest(put=self.put(), lease=self.lease())

    def update(self) -> UpdateRequest:
        expiry: Any = UNKNOWN_ENUM_VALUE if self.one_in(100) else self.rng.randrange(5)
        has_ttl = (expiry in (UpdateRequest.SET, UpdateRequest.SET_IF_NONE)) != self.one_in(50)
        increment = {"increment": self.rng.choice((1, 1, -2, 0, 2**63 - 1, -(2**63)))}
        changes: Sequence[Options] = ({}, {"value": self.value()}, increment, increment)
        change = self.rng.choice(changes)
        lease = self.lease() if (expiry == UpdateRequest.ATTACH) != self.one_in(50) else 0
        options: Options = {"lease": lease, "prev_kv": self.one_in(4), "must_exist": self.one_in(5), **change}
        return UpdateRequest(key=self.key(), expiry=expiry, ttl_ms=TTL_MS * has_ttl, **options)

    def increment(self) -> IncrementRequest:
        return IncrementRequest(
            key=self.key(),
            by=self.rng.choice((1, 2, -1, -2, 0, 2**63 - 1)),
            min=self.rng.choice((None, -1, 0, 2)),
            max=self.rng.choice((None, 1, 2, 2**63 - 1)),
            ttl_ms=TTL_MS * self.one_in(4),
            check_only=self.one_in(4),
        )

    def puts(self) -> PutsRequest:
        """Draw a batch of puts. Keys may repeat, and a value is occasionally missing."""
        keys = self._some_keys()
        return PutsRequest(keys=keys, values=[self.value() for _ in keys[self.one_in(50) :]])

    def gets(self) -> GetsRequest:
        return GetsRequest(keys=self._some_keys())

    def _some_keys(self) -> list[bytes]:
        return [self.key() for _ in range(self.rng.choice((0, 1, 2, 3, 5, 8, 8, 8)))]

    def delete(self) -> DeleteRequest:
        span = self.span() if self.one_in(3) else {"key": self.key()}
        return DeleteRequest(**span, prev_kv=self.one_in(4))

    def compact(self) -> CompactRequest:
        return CompactRequest(revision=self.recent())

    def _order(self) -> Options:
        """Draw a sort order. Half are the default order, for which the machine has a separate code path."""
        if self.one_in(2):
            return {}
        return {
            "sort_target": UNKNOWN_ENUM_VALUE if self.one_in(100) else self.rng.randrange(5),
            "sort_order": UNKNOWN_ENUM_VALUE if self.one_in(100) else self.rng.randrange(4),
        }

    def _filters(self) -> Options:
        """Draw revision filters, rarely more than one."""
        names = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        return {name: self.recent() for name in names if self.one_in(8)}
