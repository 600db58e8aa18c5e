"""The decided commands for a shard's keys, from the first slot on: in the logs of its ancestors, then in its own.

A command that names keys of another shard has no effect, and its sequence number may be used again in that shard.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.rules.machine.entry import decode_entry
from tests.rigs.witness import (
    Answer,
    Count,
    Delete,
    Get,
    Observation,
    Put,
    Range,
    Request,
    Row,
    Txn,
    just_after,
)
from tests.simulation.stack.checkers.deduplication import Once
from tests.simulation.stack.checkers.linearizability import Seen
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.workloads.translation import requested


@dataclass(frozen=True, slots=True)
class Keys:
    """The key range [start, end). An `end` of b"" means unbounded."""

    start: bytes = b""
    end: bytes = b""

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def has_all(self, start: bytes, end: bytes | None) -> bool:
        """Return whether this range contains all of [start, end)."""
        return start in self and (not self.end or (end is not None and end <= self.end))


class Lineages:
    """The lineages of all shards of a run."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    @property
    def shards(self) -> dict[int, Keys]:
        """The key range of each shard at the end of the run."""
        groups = (FIRST_GROUP, *self._watch.child_shards)
        return {group: self._keys(group, self._watch.groups[group].agreement.chosen_through) for group in groups}

    def decided(self, group: int) -> Iterator[Request]:
        """Yield every command that took effect in the shard, or in an ancestor before the split."""
        once = Once()
        ancestry = [(group, self._watch.groups[group].agreement.chosen_through)]
        while ancestry[0][0] in self._watch.child_shards:
            parent, child = self._watch.child_shards[ancestry[0][0]]
            ancestry.insert(0, (parent, child.slot))
        first = 1
        for number, through in ancestry:
            chosen = self._watch.groups[number].agreement.chosen
            for slot in range(first, through + 1):
                keys = self._keys(number, slot - 1)
                for data in decode_entry(slot, chosen[slot].payload).commands:
                    command = Command.FromString(data)
                    if once.takes_effect(command, foreign=is_foreign(command, keys)):
                        yield from requested(command)
            first = through + 1

    def _keys(self, group: int, slot: int) -> Keys:
        """Return a shard's key range after this slot of its log."""
        start, end = b"", b""
        if group in self._watch.child_shards:
            _, child = self._watch.child_shards[group]
            start, end = child.start, child.end
        for parent, child in self._watch.child_shards.values():
            if parent == group and child.slot <= slot:
                end = child.start if not end else min(end, child.start)
        return Keys(start, end)


def is_foreign(command: Command, keys: Keys) -> bool:
    """Return whether a command names any key outside of `keys`."""
    named = [key for request in requested(command) for key in _named(request)]
    return not all(key in keys for key in named)


def _named(request: Request) -> Sequence[bytes]:
    match request:
        case Get(key) | Put(key):
            return (key,)
        case Txn(compares, then, otherwise):
            return [
                *(compare.key for compare in compares),
                *(key for part in (*then, *otherwise) for key in _named(part)),
            ]
        case Range(start) | Count(start) | Delete(start):
            return (start,)


def seen_of(seen: Sequence[Seen], keys: Keys) -> list[Seen]:
    """Restrict the observations to these keys. A range is clipped, and a count that extends beyond them is dropped."""
    return [part for each in seen if (part := _part(each, keys)) is not None]


def _part(seen: Seen, keys: Keys) -> Seen | None:
    match seen.request:
        case Range(start, end) as request:
            return _part_of_range(seen, request, keys)
        case Count(start, end):
            return seen if keys.has_all(start, end) else None
        case request:
            return seen if _named(request)[0] in keys else None


def _part_of_range(seen: Seen, request: Range, keys: Keys) -> Seen | None:
    """Clip a range read to `keys`, and remove its limit. If it reached the limit, it ends after its last row."""
    end, rows = request.end, seen.answer
    if isinstance(rows, tuple) and len(rows) == request.limit:
        end = just_after(_row(rows[-1]).key)
    start = max(request.start, keys.start)
    if keys.end:
        end = keys.end if end is None else min(end, keys.end)
    if end is not None and start >= end:
        return None
    answer: Answer = tuple(row for row in rows if _row(row).key in keys) if isinstance(rows, tuple) else rows
    return replace(_with(seen, answer), request=Range(start, end))


def _with(seen: Observation[Request, Answer], answer: Answer) -> Observation[Request, Answer]:
    return replace(seen, answer=answer)


def _row(answer: object) -> Row:
    assert isinstance(answer, Row)
    return answer
