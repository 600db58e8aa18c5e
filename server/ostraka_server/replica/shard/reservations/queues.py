"""Decides which reservations of one shard hold which keys. It has no clock and no calls.

Rule 1. A reservation takes its keys one at a time, in ascending order. Each key is granted in order of arrival.
Rule 2. A reservation waits only for a key that is greater than all keys that it holds, so the waits form no cycle.
Rule 3. A range has no queue. A new reservation that conflicts with an earlier one through a range waits at the *gate*
until that one has ended. It holds nothing meanwhile, so no holder waits for it.
Rule 4. A commit must not write a key that another reservation reads. If the commit's own reservation holds the key,
the key's waiters are ignored. If the commit has a reservation, the ranges of later reservations are ignored.
"""

from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

READS, WRITES = 1, 2
"""The bits of a use. Two uses of a key conflict if one reads it and the other writes it.

Readers therefore share a key, and so do blind writers such as increments.
"""


class Item(NamedTuple):
    """The keys [start, end) with their use. An `end` of None means unbounded."""

    start: bytes
    end: bytes | None
    use: int

    @property
    def is_single(self) -> bool:
        """Whether the item is one key."""
        return self.end == self.start + b"\0"

    def conflicts_with(self, other: Item) -> bool:
        """Return whether the items overlap, and one reads what the other writes."""
        overlaps = (other.end is None or self.start < other.end) and (self.end is None or other.start < self.end)
        return overlaps and _conflict(self.use, other.use)


@dataclass(eq=False, slots=True)
class Place:
    """The keys that one reservation holds and wants in one shard."""

    id: int
    arrival: int
    """The order of arrival."""
    held: dict[bytes, int] = field(default_factory=dict)
    """The use of each key that the reservation holds."""
    wanted: list[tuple[bytes, int]] = field(default_factory=list)
    """The keys that the reservation still lacks, with their uses, in descending order.

    Unless the reservation is at the gate, it waits in the queue of the last of these keys, which is the lowest.
    """
    ranges: Sequence[Item] = ()
    blocker: Place | None = None
    """The reservation for whose end this one waits at the gate."""
    gate_waiters: dict[Place, None] = field(default_factory=dict)
    """The reservations that wait at the gate for the end of this one."""

    @property
    def is_waiting(self) -> bool:
        """Whether the reservation waits at the gate or for a key."""
        return self.blocker is not None or bool(self.wanted)

    @property
    def awaited(self) -> bytes:
        """The key for which the reservation waits, or b"". At the gate, this is its first range or key."""
        if self.blocker is not None:
            first = self.ranges[0] if self.ranges else min(self.items())
            return first.start
        if not self.wanted:
            return b""
        key, _use = self.wanted[-1]
        return key

    def holds(self, item: Item) -> bool:
        """Return whether the reservation, which must not be waiting, has a key or a range."""
        return item.start in self.held if item.is_single else item in self.ranges

    def items(self) -> Iterator[Item]:
        """Yield everything that the reservation holds or wants."""
        yield from self.ranges
        for key, use in (*self.held.items(), *self.wanted):
            yield Item(key, key + b"\0", use)


class _KeyQueue:
    """The holders of one key, counted by their use, and its waiters in order of arrival."""

    __slots__ = ("readers", "waiters", "writers")

    def __init__(self) -> None:
        self.readers = 0
        self.writers = 0
        self.waiters = OrderedDict[Place, int]()  # A dict would scan its deleted entries to find the first one.

    def admits(self, use: int) -> bool:
        """Return whether a new holder with this use would conflict with none of the current holders."""
        return not ((use & READS and self.writers) or (use & WRITES and self.readers))

    def add_holders(self, use: int, change: int) -> None:
        if use & READS:
            self.readers += change
        if use & WRITES:
            self.writers += change


class ReservationQueues:
    """The reservations of one shard, and the queue of each reserved key."""

    def __init__(self) -> None:
        self.places: dict[int, Place] = {}
        """The reservations by their id, in order of arrival. Callers must not modify them."""
        self._queues: dict[bytes, _KeyQueue] = {}
        self._with_ranges: dict[Place, None] = {}
        """The reservations that have a range, in order of arrival."""
        self._arrivals = count()

    def waiters(self, key: bytes) -> int:
        """Return the number of reservations that wait in the queue of a key."""
        queue = self._queues.get(key)
        return 0 if queue is None else len(queue.waiters)

    def has_waiters(self, place: Place) -> bool:
        """Return whether another reservation waits for a key of this one, or for its end."""
        return bool(place.gate_waiters) or any(map(self.waiters, place.held))

    def request(self, reservation_id: int, items: Iterable[Item], *, may_wait: bool) -> bool:
        """Add items to a reservation that is not waiting, and take or queue for them.

        Return False if some of them are left out, because the reservation may not wait for them.
        """
        place = self.places.get(reservation_id)
        if place is None:
            return self._first_request(reservation_id, items, may_wait=may_wait)
        return self._later_request(place, items, may_wait=may_wait)

    def _first_request(self, reservation_id: int, items: Iterable[Item], *, may_wait: bool) -> bool:
        place = Place(reservation_id, next(self._arrivals))
        self.places[reservation_id] = place
        uses, ranges = _keys_and_ranges(items, held=())
        place.wanted = sorted(uses.items(), reverse=True)
        place.ranges = ranges
        if ranges:
            self._with_ranges[place] = None

        blocker = self._blocker_of(place)
        if blocker is None:
            return self._take_wanted(place, may_wait=may_wait)
        if not may_wait:
            self._drop_items(place)
            return False
        self._wait_at_gate(place, blocker)
        return True

    def _later_request(self, place: Place, items: Iterable[Item], *, may_wait: bool) -> bool:
        assert not place.is_waiting, "a reservation can have only one request at a time"

        # A held key keeps its first use, because two readers that both waited to write it would deadlock. This is
        # safe, because a commit is checked for conflicts whatever it has reserved.
        uses, ranges = _keys_and_ranges(items, held=place.held)
        place.wanted = sorted(uses.items(), reverse=True)
        if place.held and uses and min(uses) < max(place.held):
            may_wait = False  # Waiting for a key below one that it holds could close a cycle.

        has_keys = self._take_wanted(place, may_wait=may_wait)
        # Only the first request can add ranges, so any new range of a later one is left out.
        return has_keys and all(key_range in place.ranges for key_range in ranges)

    def end(self, reservation_id: int) -> list[Place]:
        """Remove a reservation, and return the waiting reservations that now have all their keys."""
        place = self.places.pop(reservation_id)
        self._with_ranges.pop(place, None)

        freed = list(place.held)
        for key, use in place.held.items():
            self._queues[key].add_holders(use, -1)
        if place.blocker is not None:
            del place.blocker.gate_waiters[place]
        elif place.wanted:
            key, _use = place.wanted[-1]
            del self._queues[key].waiters[place]
            freed.append(key)

        # All queues grant their keys first. Otherwise a reservation that continues could pass the head of a later one.
        continuing = [waiter for key in freed for waiter in self._grant(key)]
        for gate_waiter in place.gate_waiters:
            gate_waiter.blocker = None
            blocker = self._blocker_of(gate_waiter)
            if blocker is None:
                continuing.append(gate_waiter)
            else:
                self._wait_at_gate(gate_waiter, blocker)
        for waiter in continuing:
            self._take_wanted(waiter, may_wait=True)
        return [waiter for waiter in continuing if not waiter.is_waiting]

    def conflict(self, reservation_id: int, written: Iterable[Item]) -> bytes | None:
        """Return the first key of a written item that another reservation reads, or None if the commit may proceed."""
        own = self.places.get(reservation_id)
        for item in written:
            keys = (item.start,) if item.is_single else [key for key in self._queues if _within(key, item)]
            if any(self._is_read_by_others(key, own) for key in keys):
                return item.start
            for place in self._with_ranges:
                if own is not None and place.arrival >= own.arrival:
                    break  # A commit yields only to the ranges of earlier reservations.
                if any(map(item.conflicts_with, place.ranges)):
                    return item.start
        return None

    def _is_read_by_others(self, key: bytes, own: Place | None) -> bool:
        queue = self._queues.get(key)
        if queue is None:
            return False
        if own is not None and key in own.held:
            own_reads = 1 if own.held[key] & READS else 0
            return queue.readers > own_reads

        # The first waiter always conflicts with a holder, so one of those two reads the key.
        return bool(queue.readers or queue.waiters)

    def _take_wanted(self, place: Place, *, may_wait: bool) -> bool:
        """Take keys until the reservation has to queue for one. Return False if it has skipped one instead."""
        has_all = True
        while place.wanted:
            key, use = place.wanted[-1]
            queue = self._queues.get(key)
            if queue is None:
                queue = _KeyQueue()
                self._queues[key] = queue

            if not queue.waiters and queue.admits(use):
                self._hold(place, queue)
            elif may_wait:
                queue.waiters[place] = use
                break
            else:
                place.wanted.pop()
                has_all = False
        return has_all

    def _hold(self, place: Place, queue: _KeyQueue) -> None:
        key, use = place.wanted.pop()
        place.held[key] = use
        queue.add_holders(use, 1)

    def _grant(self, key: bytes) -> list[Place]:
        """Give a key to those of its first waiters that can share it, and return them."""
        queue = self._queues[key]
        granted = []
        for place, use in queue.waiters.items():
            if not queue.admits(use):
                break
            self._hold(place, queue)
            granted.append(place)

        for place in granted:
            del queue.waiters[place]
        if not (queue.readers or queue.writers):
            del self._queues[key]
        return granted

    def _blocker_of(self, place: Place) -> Place | None:
        """Return the latest earlier reservation that conflicts with `place` through a range of either, or None."""
        if not self._with_ranges:
            return None
        items = list(place.items())
        candidates = self.places.values() if place.ranges else self._with_ranges
        for other in reversed(candidates):
            if other.arrival >= place.arrival:
                continue
            if _any_conflict(other.ranges, items) or _any_conflict(place.ranges, other.items()):
                return other
        return None

    def _wait_at_gate(self, place: Place, blocker: Place) -> None:
        place.blocker = blocker
        blocker.gate_waiters[place] = None

    def _drop_items(self, place: Place) -> None:
        """Remove the keys and ranges of a new reservation, which has not taken or queued for any of them."""
        place.wanted = []
        place.ranges = ()
        self._with_ranges.pop(place, None)


def _keys_and_ranges(items: Iterable[Item], held: Container[bytes]) -> tuple[dict[bytes, int], list[Item]]:
    """Return the combined use of each single key that is not in `held`, and the items that are ranges."""
    uses: dict[bytes, int] = {}
    ranges = []
    for item in items:
        if not item.is_single:
            ranges.append(item)
        elif item.start not in held:
            uses[item.start] = uses.get(item.start, 0) | item.use
    return uses, ranges


def _conflict(use: int, other: int) -> bool:
    return bool((use & READS and other & WRITES) or (use & WRITES and other & READS))


def _any_conflict(ranges: Sequence[Item], items: Iterable[Item]) -> bool:
    return bool(ranges) and any(key_range.conflicts_with(item) for item in items for key_range in ranges)


def _within(key: bytes, item: Item) -> bool:
    return item.start <= key and (item.end is None or key < item.end)
