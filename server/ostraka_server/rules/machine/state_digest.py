"""A hash chain over the effects of applied log entries. Replicas whose hashes differ at one slot have diverged."""

from collections.abc import Sequence
from hashlib import blake2b
from itertools import chain
from struct import Struct, pack

from xxhash import xxh64

from ostraka.v1 import common_pb2
from ostraka_server.base.levels import Level
from ostraka_server.base.values import Row
from ostraka_server.rules.epochs import Configuration

DIGEST_BYTES = 16

# Every record starts with a tag that determines or encodes its length, so different sequences of effects never hash the
# same bytes.
_SLOT = Struct("<16sQ")
_PUT = Struct("<cIIQQQ")
_PUT_MANY = Struct("<cI")
_DELETE = Struct("<cQQ")
_DELETED_KEY = Struct("<IQ")
_TRANSACTION = Struct("<c?I")
_COMPACT = Struct("<cQ")
_SKIP = Struct("<cQ")
_RESTORE = Struct("<cQ")
_REVISION_TIME = Struct("<cQ")
_REJECTED = Struct("<cI")
_CLIENT = Struct("<cQ")
_LEVEL = Struct("<cI")
_SESSION_WRITE = Struct("<cQQQ")
_LEASE = Struct("<cQQ")
_LOCK = Struct("<cI8pQQ")
_USER = Struct("<cI")
_TOKEN_BASE = Struct("<cQ")
_SPLIT = Struct("<cII")
_SEAL = Struct("<cII")
_VOTER = Struct("<QI")
_STAGE = Struct("<c8pI")


class StateDigest:
    """Hashes the effects of one log entry onto the previous hash, so that replicas can detect divergence."""

    def __init__(self, previous: bytes, slot: int, level: int) -> None:
        """Begin an entry. `level` is the shard's feature level before it, which is the same on all replicas."""
        self._chain = blake2b(_SLOT.pack(previous, slot), digest_size=DIGEST_BYTES)
        # The hash of the effects guards against accidents, and need not be cryptographic. XXH3 is faster on its own,
        # but it uses AVX-512, after which some Xeons lower their clock rate for all other code too.
        self._hash = xxh64() if level >= Level.FAST_STATE_DIGEST else self._chain

    def put(self, row: Row) -> None:
        key, value, create_revision, mod_revision, version, _lease = row
        header = _PUT.pack(b"P", len(key), len(value), create_revision, mod_revision, version)
        self._hash.update(header + key)
        self._hash.update(value)

    def put_many(self, rows: Sequence[Row]) -> None:
        """Hash a batch of puts. The rows are hashed column by column, for speed."""
        keys, values, *numbers, _leases = zip(*rows, strict=True)
        # A row has 5 numbers: the lengths of its key and its value, its two revisions, and its version.
        columns = chain(map(len, keys), map(len, values), *numbers)
        self._hash.update(_PUT_MANY.pack(b"p", len(rows)) + pack(f"<{5 * len(rows)}Q", *columns))
        self._hash.update(b"".join((*keys, *values)))

    def begin_delete(self, revision: int, count: int) -> None:
        """Hash the start of a delete. The next `count` rows passed to `deleted` belong to it."""
        self._hash.update(_DELETE.pack(b"D", revision, count))

    def deleted(self, rows: Sequence[Row]) -> None:
        """Hash deleted rows. Their values are not hashed and may be missing."""
        self._hash.update(b"".join([_DELETED_KEY.pack(len(row.key), row.mod_revision) + row.key for row in rows]))

    def transact(self, succeeded: bool, writes: int) -> None:
        """Hash the start of a transaction. The next `writes` hashed changes belong to it."""
        self._hash.update(_TRANSACTION.pack(b"T", succeeded, writes))

    def compact(self, revision: int) -> None:
        self._hash.update(_COMPACT.pack(b"C", revision))

    def skip(self, revision: int) -> None:
        """Hash the revision to which a recovery has skipped."""
        self._hash.update(_SKIP.pack(b"J", revision))

    def revision_time(self, unix_ms: int) -> None:
        """Hash the wall-clock time that was recorded for a log entry's revisions."""
        self._hash.update(_REVISION_TIME.pack(b"M", unix_ms))

    def logical_time(self, time: int) -> None:
        """Hash the logical time of a log entry's revisions."""
        self._hash.update(_REVISION_TIME.pack(b"@", time))

    def reject(self, reason: common_pb2.Reason.ValueType) -> None:
        self._hash.update(_REJECTED.pack(b"R", reason))

    def raise_level(self, level: int) -> None:
        """Hash an upgrade of the shard's feature level (the version of its command set)."""
        self._hash.update(_LEVEL.pack(b"L", level))

    def registered(self, client: int) -> None:
        self._hash.update(_CLIENT.pack(b"+", client))

    def unregistered(self, client: int) -> None:
        self._hash.update(_CLIENT.pack(b"-", client))

    def session_write(self, client: int, sequence: int, answered_below: int, *, is_retry: bool) -> None:
        """Hash a write's session and sequence number. A retry has no further effects."""
        self._hash.update(_SESSION_WRITE.pack(b"A" if is_retry else b"S", client, sequence, answered_below))

    def lease(self, lease: int, deadline_ms: int, owner: str = "") -> None:
        """Hash a lease's deadline and owner. A deadline of 0 means that the lease has ended."""
        self._hash.update(_LEASE.pack(b"E", lease, deadline_ms))
        self._user(owner)

    def lock(self, name: bytes, change: bytes, owner: int, token: int, user: str = "") -> None:
        """Hash an event on a lock, and the user who has requested the lock."""
        self._hash.update(_LOCK.pack(b"K", len(name), change, owner, token) + name)
        self._user(user)

    def _user(self, user: str) -> None:
        if user:
            name = user.encode()
            self._hash.update(_USER.pack(b"U", len(name)) + name)

    def token_base(self, base: int) -> None:
        """Hash the offset of the shard's fencing tokens."""
        self._hash.update(_TOKEN_BASE.pack(b"B", base))

    def restore(self, run: int, *, closed: bool) -> None:
        """Hash that a restore has closed or opened the shard."""
        self._hash.update(_RESTORE.pack(b"(" if closed else b")", run))

    def split(self, group: int, at: bytes) -> None:
        """Hash a split that moves the keys from `at` on to another shard."""
        self._hash.update(_SPLIT.pack(b"/", group, len(at)) + at)

    def pin(self, *, is_pinned: bool) -> None:
        """Hash that the shard was pinned, or that its pin was removed."""
        self._hash.update(b"!" if is_pinned else b"?")

    def seal(self, configuration: Configuration) -> None:
        """Hash a seal, by the epoch and the voters that follow it."""
        self._hash.update(_SEAL.pack(b"V", configuration.epoch, len(configuration.voters)))
        for replica, node in sorted(configuration.voters.items()):
            name = node.encode()
            self._hash.update(_VOTER.pack(replica, len(name)) + name)

    def stage(self, change: bytes, name: bytes) -> None:
        """Hash a step of a cross-shard transaction's two-phase commit."""
        self._hash.update(_STAGE.pack(b"X", change, len(name)) + name)

    def value(self) -> bytes:
        """Return the 16-byte hash of the shard's history, including the effects of the current log entry."""
        if self._hash is self._chain:
            return self._chain.digest()
        chain_with_effects = self._chain.copy()
        chain_with_effects.update(self._hash.digest())
        return chain_with_effects.digest()
