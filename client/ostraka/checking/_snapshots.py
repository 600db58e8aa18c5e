"""Checks that reads of several keys are snapshots: atomic, causal, fresh, and in each client's order.

The keys of the history have *versions*, which count their writes, such as a counter that each write increments by one.
An absent key has version 0. Record only the calls that have succeeded. A write whose outcome is unknown needs no
record, because the versions of later calls show it.

    problem = check_snapshots(calls)
    assert problem is None, str(problem)
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from operator import attrgetter
from typing import NamedTuple

__all__ = ["Property", "VersionedCall", "WrongSnapshot", "check_snapshots"]

Versions = Mapping[str, int]


class Property(Enum):
    """A property of snapshots. Its value describes what a snapshot that violates it lacks."""

    ATOMIC = "another write of the same transaction"
    CAUSAL = "a write that one of its writes has read or overwritten"
    FRESH = "a write that was acknowledged before the read began"
    CLIENT_ORDER = "a write that a client had completed or read before it began one of the snapshot's writes"


class VersionedCall(NamedTuple):
    """A successful call. A call precedes another only if it has returned strictly before the other began."""

    client: int
    began: float
    ended: float
    read: Versions
    """The version of each key that the call has read."""
    written: Versions
    """The version of each key that the call has created."""
    is_snapshot: bool = False
    """Whether `read` must be a snapshot."""
    is_fresh: bool = True
    """Whether a snapshot must have all acknowledged writes. Reads of the past and of caches need not."""


class WrongSnapshot(NamedTuple):
    """A snapshot that has `key` below the version `needed`."""

    violates: Property
    snapshot: VersionedCall
    key: str
    needed: int

    def __str__(self) -> str:
        return (
            f"the snapshot {dict(self.snapshot.read)} lacks {self.violates.value}: "
            f"version {self.needed} of key {self.key!r}"
        )


def check_snapshots(calls: Sequence[VersionedCall]) -> WrongSnapshot | None:
    """Return the first violation of the first property that a snapshot of the history violates, or None."""
    snapshots = [call for call in calls if call.is_snapshot]
    writes = [call for call in calls if call.written]
    acknowledged = _Progress((write.ended, write.written) for write in writes)
    seen_before = seen_by_clients(calls)

    def with_client_order(write: VersionedCall) -> Versions:
        return highest(_touched(write), seen_before(write))

    # Each property adds dependencies to those before it, so the first one that fails names the cause.
    same_transaction = Dependencies(writes, attrgetter("written"))
    causal = Dependencies(writes, _touched)
    client_order = Dependencies(writes, with_client_order)
    needs: dict[Property, Callable[[VersionedCall], Versions]] = {
        Property.ATOMIC: lambda snapshot: same_transaction.with_needs(snapshot.read),
        Property.CAUSAL: lambda snapshot: causal.closure_of(snapshot.read),
        Property.FRESH: lambda snapshot: acknowledged.before(snapshot.began) if snapshot.is_fresh else {},
        Property.CLIENT_ORDER: lambda snapshot: client_order.closure_of(snapshot.read),
    }
    for violates, needed_by in needs.items():
        for snapshot in snapshots:
            for key, needed in needed_by(snapshot).items():
                if snapshot.read.get(key, needed) < needed:
                    return WrongSnapshot(violates, snapshot, key, needed)
    return None


def seen_by_clients(calls: Iterable[VersionedCall]) -> Callable[[VersionedCall], Versions]:
    """Return a function for the versions that the client of a call had written or read before it began that call."""
    by_client = defaultdict[int, list[VersionedCall]](list)
    for call in calls:
        by_client[call.client].append(call)
    seen = {client: _Progress((call.ended, _touched(call)) for call in own) for client, own in by_client.items()}
    return lambda call: seen[call.client].before(call.began)


class _Progress:
    """The highest version of each key among the first items of an ordered sequence."""

    def __init__(self, items: Iterable[tuple[float, Versions]]) -> None:
        self._places: list[float] = []
        self._highest: list[Versions] = [{}]
        for place, versions in sorted(items, key=lambda item: item[0]):
            self._places.append(place)
            self._highest.append(highest(self._highest[-1], versions))

    def before(self, place: float) -> Versions:
        return self._highest[bisect_left(self._places, place)]

    def through(self, place: float) -> Versions:
        return self._highest[bisect_right(self._places, place)]


class Dependencies:
    """The versions that each version of a key needs. It also needs the earlier versions of that key."""

    def __init__(self, writes: Iterable[VersionedCall], needs_of: Callable[[VersionedCall], Versions]) -> None:
        by_key = defaultdict[str, list[tuple[float, Versions]]](list)
        for write in writes:
            needs = needs_of(write)
            for key, version in write.written.items():
                by_key[key].append((version, needs))
        self._by_key = {key: _Progress(items) for key, items in by_key.items()}

    def closure_of(self, versions: Versions) -> Versions:
        """Return these versions and all that they need, also through other keys."""
        while (more := self.with_needs(versions)) != versions:
            versions = more
        return versions

    def with_needs(self, versions: Versions) -> Versions:
        """Return these versions and those that they need directly."""
        needs = (self._by_key[key].through(version) for key, version in versions.items() if key in self._by_key)
        return highest(versions, *needs)


def _touched(call: VersionedCall) -> Versions:
    return highest(call.read, call.written)


def highest(*all_versions: Versions) -> Versions:
    """Return the highest version of each key."""
    found: dict[str, int] = {}
    for versions in all_versions:
        for key, version in versions.items():
            found[key] = max(version, found.get(key, 0))
    return found
