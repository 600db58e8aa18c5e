"""Leases, the keys that are attached to them, and the time by which they end.

Rule 1. Time is the group's: milliseconds that a leader stamps its entries with. It never goes back, and stands still
while nobody leads. So leases end late, never early.
Rule 2. A lease has ended once time has come to its deadline, for every command, whether or not `due` was asked yet.
Rule 3. Leases that have run out are ended in the order of their deadlines, then ids.
Rule 4. A key is attached to the lease of the put that made its present row, or to none.
Rule 5. A renewal never leaves less time than there was, unless it names a new time to live.
Rule 6. A lease that came with a key (`of_key`) ends once it has none, unless a transaction is about to give it one.

All bounds here are part of the entry format, as in `sessions.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from heapq import heapify, heappop, heappush, heapreplace

from ostraka_server.machine.overlay import PAST_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES
from ostraka_server.machine.records import MalformedRecord, decoded, named
from ostraka_server.wire.record_pb2 import GroupTime, Leased
from ostraka_server.wire.record_pb2 import Lease as Record

TTL_MS_MIN = 100
TTL_MS_MAX = 366 * 24 * 3600 * 1000

LEASES_MAX = 1_000_000
"""Of a shard. Each takes some 400 bytes of memory, and as much for each key."""

STALE_MAX = 1000

PREFIX, KEY_PREFIX, TIME = b"lease/", b"leased/", b"group time"
"""Of the names of the records."""


class Lease:
    """A lease that was granted and has not been ended."""

    __slots__ = ("also", "deadline_ms", "due_ms", "id", "keys", "lock", "of_key", "size", "ttl_ms")

    def __init__(self, lease: int, ttl_ms: int, deadline_ms: int, lock: bytes = b"", *, of_key: bool = False) -> None:
        self.id = lease
        self.ttl_ms = ttl_ms
        self.deadline_ms = deadline_ms
        self.lock = lock
        """The name of the lock that is held by it; empty for none."""
        self.of_key = of_key
        self.also: tuple[int, ...] = ()
        """Shards that have some of its keys, or its lock, since a split: whoever holds it has to renew it there,
        too."""
        self.keys: dict[bytes, int] = {}
        """Attached ones, with the memory that the delete of each takes, by estimate."""
        self.size = 0
        """Of all of them."""
        self.due_ms = deadline_ms
        """Where it stands in the order of deadlines, of `Leases`: too early, after a renewal."""


def held_bytes(key: bytes, value: bytes) -> int:
    """Memory that a key's delete takes, by estimate: as `deleting.py` counts."""
    return ROW_OVERHEAD_BYTES + PAST_OVERHEAD_BYTES + len(key) + len(value)


class Leases:
    """A part of the machine's records."""

    def __init__(self, is_claimed: Callable[[int], bool]) -> None:
        """`is_claimed`: whether a put is staged with a lease."""
        self._is_claimed = is_claimed
        self.time_ms = 0
        """The group's, as of the last entry that told it."""
        self.generation = 0
        """Of tokens: see `locks.py`."""
        self.attached: dict[bytes, int] = {}
        """The lease of each key that has one."""
        self._table: dict[int, Lease] = {}
        self._order: list[tuple[int, int]] = []
        """A heap of deadlines and ids. The first is that of a lease; others may be of what has ended or was shortened,
        up to as many as there are leases, and `STALE_MAX`."""
        self._touched: dict[int, None] = {}
        self._touched_keys: dict[bytes, None] = {}
        self._ticked = False
        """Leases, keys and the time: whose records have changed."""

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """As `Part.load`."""
        time = decoded(GroupTime, records.get(TIME, b""))
        self.time_ms, self.generation = time.time_ms, time.generation
        for name, data in named(records, PREFIX):
            record = decoded(Record, data)
            lease = Lease(int.from_bytes(name), record.ttl_ms, record.deadline_ms, record.lock, of_key=record.of_key)
            lease.also = tuple(record.also)
            self._add(lease)
        for key, data in named(records, KEY_PREFIX):
            leased = decoded(Leased, data)
            if leased.lease not in self._table:
                raise MalformedRecord(
                    f"a key in the checkpoint is attached to lease {leased.lease}, which is not in the checkpoint"
                )
            self._attach(self._table[leased.lease], key, leased.size)

    def changed(self) -> dict[bytes, bytes | None]:
        """As `Part.changed`."""
        changed: dict[bytes, bytes | None] = {KEY_PREFIX + key: self._attachment(key) for key in self._touched_keys}
        if self._ticked:
            changed[TIME] = GroupTime(time_ms=self.time_ms, generation=self.generation).SerializeToString()
        record, get = Record(), self._table.get  # one for all: there may be tens of thousands, renewed in a second
        for each in self._touched:
            lease, data = get(each), None
            if lease is not None:
                record.ttl_ms, record.deadline_ms = lease.ttl_ms, lease.deadline_ms
                record.lock, record.of_key = lease.lock, lease.of_key
                record.also[:] = lease.also
                data = record.SerializeToString()
            changed[PREFIX + each.to_bytes(8)] = data
        self._touched.clear()
        self._touched_keys.clear()
        self._ticked = False
        return changed

    def __len__(self) -> int:
        """How many there are, with those that have run out and are not ended yet."""
        return len(self._table)

    def begin(self, generation: int) -> None:
        """The shard has come to the level that knows leases."""
        self.generation = generation
        self._ticked = True

    def advance(self, time_ms: int) -> None:
        """An entry was proposed at this time."""
        if time_ms > self.time_ms:
            self.time_ms = time_ms
            self._ticked = True

    @property
    def next_deadline_ms(self) -> int | None:
        """At which time, or a little later, a lease has run out; None where there is none."""
        return self._order[0][0] if self._order else None

    def due(self) -> Lease | None:
        """The next lease that has run out."""
        order, get, time_ms = self._order, self._table.get, self.time_ms
        while order and order[0][0] <= time_ms:
            due_ms, name = order[0]
            lease = get(name)
            if lease is None or lease.due_ms != due_ms:
                heappop(order)
            elif lease.deadline_ms == due_ms:
                return lease
            else:
                lease.due_ms = lease.deadline_ms
                heapreplace(order, (lease.due_ms, name))
        self._drop_stale()
        return None

    def get(self, lease: int) -> Lease | None:
        """The lease of this id, unless it has run out."""
        found = self._table.get(lease)
        return found if found is not None and found.deadline_ms > self.time_ms else None

    def is_free(self, lease: int) -> bool:
        """Whether a lease may be granted under this id."""
        return lease not in self._table

    def after(self, lease: int) -> Iterable[Lease]:
        """All above this id, in order."""
        return (self._table[each] for each in sorted(self._table) if each > lease)

    def grant(self, lease: int, ttl_ms: int, lock: bytes = b"", *, of_key: bool = False) -> Lease:
        """A new one. Its id is free. One `of_key` is to be given its key at once."""
        self._touched[lease] = None
        return self._add(Lease(lease, ttl_ms, self.time_ms + ttl_ms, lock, of_key=of_key))

    def renew(self, lease: Lease, ttl_ms: int = 0, *, add: bool = False) -> int:
        """Give it its whole time to live again, or a new one, or add to what is left (rule 5). What is left then, in
        ms."""
        if add:
            lease.deadline_ms = min(lease.deadline_ms + ttl_ms, self.time_ms + TTL_MS_MAX)
        elif ttl_ms:
            lease.ttl_ms, lease.deadline_ms = ttl_ms, self.time_ms + ttl_ms
        else:
            lease.deadline_ms = max(lease.deadline_ms, self.time_ms + lease.ttl_ms)
        if lease.deadline_ms < lease.due_ms:  # it may stand too early in the order, never too late
            lease.due_ms = lease.deadline_ms
            heappush(self._order, (lease.due_ms, lease.id))
            self._drop_stale()
        self._touched[lease.id] = None
        return lease.deadline_ms - self.time_ms

    def end(self, lease: Lease) -> Iterable[bytes]:
        """Forget a lease. Gives the keys that were attached to it, in order."""
        del self._table[lease.id]
        self._drop_stale()
        self._touched[lease.id] = None
        for key in lease.keys:
            del self.attached[key]
            self._touched_keys[key] = None
        return sorted(lease.keys)

    def attach(self, key: bytes, lease: Lease, size: int, spared: Container[int] = ()) -> None:
        """A put of this key named a lease. `spared`: leases that are about to get a key."""
        if self.attached.get(key) == lease.id:
            lease.size -= lease.keys.pop(key)
        else:
            self.detach((key,), spared)
        self._attach(lease, key, size)
        self._touched_keys[key] = None

    def detach(self, keys: Iterable[bytes], spared: Container[int] = ()) -> None:
        """They were put without a lease, or deleted (rule 6)."""
        if not self.attached:  # nearly always
            return
        for key in keys:
            lease = self.attached.pop(key, 0)
            if lease:
                holder = self._table[lease]
                holder.size -= holder.keys.pop(key)
                self._touched_keys[key] = None
                if holder.of_key and not (holder.keys or lease in spared or self._is_claimed(lease)):
                    self.end(holder)

    def part(self, lease: int, other: int, *, had_lock: bool) -> None:
        """Keys of it, or the lock that it `had`, are another shard's from now on, where it goes on, too."""
        parted = self._table.get(lease)
        if parted is None:  # it had come with a key, and went with it
            return
        self.name_others(parted, (other,))
        if had_lock:
            parted.lock = b""
            if not (parted.keys or self._is_claimed(lease)):
                self.end(parted)

    def name_others(self, lease: Lease, shards: Iterable[int]) -> None:
        """These have something of it, too."""
        lease.also = tuple(dict.fromkeys((*lease.also, *shards)))
        self._touched[lease.id] = None

    def _add(self, lease: Lease) -> Lease:
        self._table[lease.id] = lease
        heappush(self._order, (lease.due_ms, lease.id))
        return lease

    def _drop_stale(self) -> None:
        """Have the order begin with a lease, and not be much longer than there are leases."""
        order, table = self._order, self._table
        if len(order) > 2 * len(table) + STALE_MAX:
            order[:] = [(lease.due_ms, lease.id) for lease in table.values()]
            heapify(order)
        while order and ((lease := table.get(order[0][1])) is None or lease.due_ms != order[0][0]):
            heappop(order)

    def _attach(self, lease: Lease, key: bytes, size: int) -> None:
        self.attached[key] = lease.id
        lease.keys[key] = size
        lease.size += size

    def _attachment(self, key: bytes) -> bytes | None:
        lease = self.attached.get(key)
        return None if lease is None else Leased(lease=lease, size=self._table[lease].keys[key]).SerializeToString()
