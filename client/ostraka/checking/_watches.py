"""Checks that a watch delivers whole transactions, each exactly once, and never an effect before its cause.

The history is that of `_snapshots.py`: the successful calls, with the versions that they have read and written. The
check uses nothing else, so it relies on no revision or logical time of the store. A watch that was resumed from its
positions is checked as one sequence of deliveries.

    problem = check_watch(calls, {"a": 0, "b": 0}, deliveries)
    assert problem is None, str(problem)
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from ostraka.checking._snapshots import Dependencies, VersionedCall, Versions, highest, seen_by_clients

__all__ = ["Delivered", "Rule", "WrongWatch", "check_watch", "undelivered"]


class Rule(Enum):
    """A rule of watches. Its value describes what a watch that violates it has done."""

    COMPLETE = "skipped or repeated a change"
    ATOMIC = "delivered a transaction without another of its changes"
    CAUSAL = "did not deliver a cause before its effect"
    POSITION = "had a position that differs from the transactions that it had delivered"


class Delivered(NamedTuple):
    """The events that a watch has delivered together, each as a key and its version. There may be none."""

    at: float
    events: Sequence[tuple[str, int]]
    at_position: Versions | None = None
    """The versions that a read at the watch's position has returned afterwards, if there was such a read."""


class WrongWatch(NamedTuple):
    """A delivery at which `key` had the version `found` instead of `needed`."""

    violates: Rule
    delivery: Delivered
    key: str
    found: int
    needed: int

    def __str__(self) -> str:
        return (
            f"the watch {self.violates.value}: with the events {list(self.delivery.events)}, "
            f"key {self.key!r} had version {self.found} instead of {self.needed}"
        )


def check_watch(calls: Sequence[VersionedCall], start: Versions, deliveries: Iterable[Delivered]) -> WrongWatch | None:
    """Return the first violation in the deliveries of a watch, or None. Independent transactions may arrive together.

    `start` has the version of every watched key at the start of the watch. Causes are followed through other keys too.
    """
    history = _History(calls)
    state = dict(start)
    for delivery in deliveries:
        before = state.copy()
        for key, version in delivery.events:
            if version != state[key] + 1:
                return WrongWatch(Rule.COMPLETE, delivery, key, version, state[key] + 1)
            state[key] = version

        writes = history.writes_of(delivery.events)
        for key, found, needed in _lacking(state, highest(*(write.written for write in writes))):
            return WrongWatch(Rule.ATOMIC, delivery, key, found, needed)
        for key, found, needed in _lacking(before, history.causes_of(writes)):
            return WrongWatch(Rule.CAUSAL, delivery, key, found, needed)
        for key, found in (delivery.at_position or {}).items():
            if found != state[key]:
                return WrongWatch(Rule.POSITION, delivery, key, found, state[key])
    return None


def undelivered(calls: Iterable[VersionedCall], start: Versions, deliveries: Iterable[Delivered]) -> Versions:
    """Return the last acknowledged version of each watched key whose events have not reached that version."""
    state = highest(start, *(dict(delivery.events) for delivery in deliveries))
    return {key: needed for key, _, needed in _lacking(state, highest(*(call.written for call in calls)))}


def _lacking(state: Versions, needs: Versions) -> Iterator[tuple[str, int, int]]:
    """Yield each key of `state` that is below its needed version, with both versions."""
    return ((key, state[key], needed) for key, needed in needs.items() if state.get(key, needed) < needed)


class _History:
    """The writes of a history, and their causes."""

    def __init__(self, calls: Sequence[VersionedCall]) -> None:
        writes = [call for call in calls if call.written]
        self._writes = {change: write for write in writes for change in write.written.items()}
        self._seen_before = seen_by_clients(calls)
        self._dependencies = Dependencies(writes, lambda write: highest(write.written, self._direct_causes(write)))

    def writes_of(self, events: Iterable[tuple[str, int]]) -> list[VersionedCall]:
        """Return the recorded write of each event. A write whose outcome is unknown has no record."""
        return [self._writes[event] for event in events if event in self._writes]

    def causes_of(self, writes: Iterable[VersionedCall]) -> Versions:
        """Return the versions that must precede these writes, directly or through other writes."""
        return self._dependencies.closure_of(highest(*map(self._direct_causes, writes)))

    def _direct_causes(self, write: VersionedCall) -> Versions:
        overwritten = {key: version - 1 for key, version in write.written.items()}
        return {**highest(write.read, self._seen_before(write)), **overwritten}
