"""Locks: who holds each, and who waits for it.

Rule 1. A lock has one holder at most, who holds it by a lease of the owner's id. Both begin with the grant, and end
together.
Rule 2. Waiters are served in the order in which their requests were applied. They have no lease yet: nothing of theirs
can have run out when their turn comes.
Rule 3. Every change of a holder raises the shard's revision, and a grant's token is made of that revision: tokens rise,
whatever became of the lock meanwhile. The generation above it lets them rise also into a cluster that is filled from
another one's backup: it counts the hours until the shard had its first lock, or might have had.
Rule 4. A free lock is remembered for its last holders, until `FREE_MAX` others were freed after it.

All bounds here are part of the entry format.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from heapq import nlargest
from typing import NamedTuple

from ostraka_server.machine.leases import Leases
from ostraka_server.machine.records import MalformedRecord, decoded, named
from ostraka_server.wire.record_pb2 import Lock as Record
from ostraka_server.wire.record_pb2 import LockClaim

WAITERS_MAX = 10_000
"""For one lock."""

FREE_MAX = 1000
PAST_MAX = 5
"""Holders that a lock remembers."""

REVISION_BITS = 44
"""Of a token. At 50,000 writes a second they last for 11 years; the hours above them until 2085."""

HOUR_MS = 3_600_000
FIRST_HOUR = 490_896
"""Since 1970, of 2026."""

PREFIX = b"lock/"
"""Of the names of the records."""


class Claim:
    """Somebody's on a lock: waiting, holding, or over. Times are the group's, in ms."""

    __slots__ = ("by", "ended_ms", "held_ms", "lost", "owner", "since_ms", "token", "ttl_ms", "value")

    def __init__(self, owner: int, ttl_ms: int, by: bytes, value: bytes, since_ms: int) -> None:
        self.owner = owner
        self.ttl_ms = ttl_ms
        self.by = by
        """A serialised `ostraka.v1.LockClient`."""
        self.value = value
        self.since_ms = since_ms
        self.held_ms = 0
        self.token = 0
        self.ended_ms = 0
        self.lost = False


class Lock:
    """A lock that is held, or was lately."""

    __slots__ = ("holder", "name", "past", "queue", "revision")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.revision = 0
        """Of the last change of its holder, or of what that proclaims."""
        self.holder: Claim | None = None
        self.queue: dict[int, Claim] = {}
        """Waiters by owner, in order."""
        self.past: list[Claim] = []
        """Its last holders, the latest first."""


class Change(Enum):
    """What became of a claim."""

    WAITS = "waits"
    LEFT = "left"
    GRANTED = "granted"
    RELEASED = "released"
    LOST = "lost"
    PROCLAIMED = "proclaimed"
    TOLD = "told"  # the holder asked again, and knows it now


class LockChange(NamedTuple):
    """For those who wait, and for metrics."""

    name: bytes
    change: Change
    claim: Claim


class Locks:
    """A part of the machine's records."""

    def __init__(self, leases: Leases) -> None:
        self.changes: list[LockChange] = []
        """Since somebody has cleared it, in order."""
        self.held = 0
        self.waiting = 0
        self._leases = leases
        self._table: dict[bytes, Lock] = {}
        self._free: OrderedDict[bytes, None] = OrderedDict()
        self._touched: dict[bytes, None] = {}

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """As `Part.load`. Those of leases were loaded before."""
        for name, data in named(records, PREFIX):
            record, lock = decoded(Record, data), Lock(name)
            lock.revision = record.revision
            lock.holder = _claim(record.holder) if record.HasField("holder") else None
            lock.queue = {each.owner: _claim(each) for each in record.queue}
            lock.past = list(map(_claim, record.past))
            if lock.holder is not None and self._leases.is_free(lock.holder.owner):
                raise MalformedRecord(
                    f"a lock in the checkpoint is held by lease {lock.holder.owner}, which is not in the checkpoint"
                )
            self._table[name] = lock
            self.held += lock.holder is not None
            self.waiting += len(lock.queue)
        free = (lock for lock in self._table.values() if lock.holder is None)
        self._free.update((lock.name, None) for lock in sorted(free, key=lambda lock: lock.revision))

    def changed(self) -> dict[bytes, bytes | None]:
        """As `Part.changed`."""
        changed = {PREFIX + name: _encoded(self._table.get(name)) for name in self._touched}
        self._touched.clear()
        return changed

    def get(self, name: bytes) -> Lock | None:
        """The lock of this name, if it is held or remembered."""
        return self._table.get(name)

    def all(self, prefix: bytes, after: bytes) -> Iterator[Lock]:
        """Those with a prefix, above a name, in order."""
        names = sorted(name for name in self._table if name > after and name.startswith(prefix))
        return (self._table[name] for name in names)

    def most_wanted(self, count: int) -> Sequence[Lock]:
        """So many of those that are held: the ones with the longest queues first, then those that are held longest."""
        held = [(len(lock.queue), -lock.holder.held_ms, name) for name, lock in self._table.items() if lock.holder]
        return [self._table[name] for *_, name in nlargest(count, held)]

    def queues(self) -> Iterable[tuple[bytes, int]]:
        """Every waiter: lock and owner."""
        return [(lock.name, owner) for lock in self._table.values() for owner in lock.queue]

    def token(self, name: bytes) -> int:
        """With which a lock is held; 0 where nobody holds it, or the holder's lease has run out."""
        lock = self._table.get(name)
        if lock is None or lock.holder is None or self._leases.get(lock.holder.owner) is None:
            return 0
        return lock.holder.token

    def grant(self, name: bytes, claim: Claim, revision: int) -> None:
        """Of a lock that is free, and for which nobody waits. The claim's owner has no lease."""
        lock = self._table.setdefault(name, Lock(name))
        self._free.pop(name, None)
        self._hold(lock, claim, revision)

    def queue(self, lock: Lock, claim: Claim) -> None:
        """Have somebody wait."""
        lock.queue[claim.owner] = claim
        self.waiting += 1
        self._note(lock, Change.WAITS, claim)

    def leave(self, lock: Lock, owner: int) -> None:
        """Somebody waits no longer."""
        self.waiting -= 1
        self._note(lock, Change.LEFT, lock.queue.pop(owner))

    def tell(self, lock: Lock, holder: Claim) -> None:
        """The holder asks again whether it is its turn."""
        self.changes.append(LockChange(lock.name, Change.TOLD, holder))

    def proclaim(self, lock: Lock, holder: Claim, value: bytes, revision: int) -> None:
        """The holder shows another value."""
        holder.value, lock.revision = value, revision
        self._note(lock, Change.PROCLAIMED, holder)

    def pass_on(self, name: bytes, revision: int, *, lost: bool) -> None:
        """The holder's lease has ended: the next one has the lock, if somebody waits."""
        lock = self._table[name]
        holder = lock.holder
        assert holder is not None, "it had a lease"
        holder.ended_ms, holder.lost = self._leases.time_ms, lost
        lock.holder, lock.revision = None, revision
        lock.past = [holder, *lock.past[: PAST_MAX - 1]]
        self.held -= 1
        self._note(lock, Change.LOST if lost else Change.RELEASED, holder)
        while lock.queue and lock.holder is None:
            owner = next(iter(lock.queue))
            if self._leases.is_free(owner):
                self.waiting -= 1
                self._hold(lock, lock.queue.pop(owner), revision)
            else:  # somebody has taken its id for another lease
                self.leave(lock, owner)
        if lock.holder is None:
            self._free[name] = None
            if len(self._free) > FREE_MAX:
                forgotten, _ = self._free.popitem(last=False)
                del self._table[forgotten]
                self._touched[forgotten] = None

    def let_go(self, names: Iterable[bytes]) -> Sequence[int]:
        """Forget locks that are another shard's now. Gives the owners that held them, whose leases are still here."""
        gone = [self._table.pop(name) for name in names]
        for lock in gone:
            self._free.pop(lock.name, None)
            self._touched[lock.name] = None
            self.waiting -= len(lock.queue)
        holders = [lock.holder.owner for lock in gone if lock.holder is not None]
        self.held -= len(holders)
        return holders

    @property
    def names(self) -> Iterable[bytes]:
        """Of those that are held or remembered."""
        return self._table.keys()

    def _hold(self, lock: Lock, claim: Claim, revision: int) -> None:
        claim.held_ms = self._leases.time_ms
        claim.token = self._leases.generation << REVISION_BITS | revision
        lock.holder, lock.revision = claim, revision
        self.held += 1
        self._leases.grant(claim.owner, claim.ttl_ms, lock.name)
        self._note(lock, Change.GRANTED, claim)

    def _note(self, lock: Lock, change: Change, claim: Claim) -> None:
        self._touched[lock.name] = None
        self.changes.append(LockChange(lock.name, change, claim))


def generation_at(wall_ms: int) -> int:
    """That of a shard that comes to know locks at this time, by its leader's clock."""
    return max(0, wall_ms // HOUR_MS - FIRST_HOUR)


def _claim(record: LockClaim) -> Claim:
    claim = Claim(record.owner, record.ttl_ms, record.by, record.value, record.since_ms)
    claim.held_ms, claim.token = record.held_ms, record.token
    claim.ended_ms, claim.lost = record.ended_ms, record.lost
    return claim


def _encoded(lock: Lock | None) -> bytes | None:
    if lock is None:
        return None
    record = Record(revision=lock.revision)
    if lock.holder is not None:
        _fill(record.holder, lock.holder)
    for claim in lock.queue.values():
        _fill(record.queue.add(), claim)
    for claim in lock.past:
        _fill(record.past.add(), claim)
    return record.SerializeToString()


def _fill(record: LockClaim, claim: Claim) -> None:
    record.owner, record.ttl_ms, record.by, record.value = claim.owner, claim.ttl_ms, claim.by, claim.value
    record.since_ms, record.held_ms, record.token = claim.since_ms, claim.held_ms, claim.token
    record.ended_ms, record.lost = claim.ended_ms, claim.lost
