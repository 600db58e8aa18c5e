"""What was decided about the keys of a shard, from the first slot of all on: in the logs of the shards that it was
split off from, then in its own.

A command that names keys of another shard has no effect, and its number may be used there."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ostraka.checking.witness import (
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
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.machine.entry import decode_entry
from tests.simulation.stack.judgement import Seen
from tests.simulation.stack.once import Once
from tests.simulation.stack.translation import requested
from tests.simulation.stack.watch import Watch


@dataclass(frozen=True, slots=True)
class Keys:
    """Of [start, end); an `end` of b"" means no end."""

    start: bytes = b""
    end: bytes = b""

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def has_all(self, start: bytes, end: bytes | None) -> bool:
        """Whether all of [start, end) are among them."""
        return start in self and (not self.end or (end is not None and end <= self.end))


class Lineages:
    """Of all shards of a run."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    @property
    def shards(self) -> dict[int, Keys]:
        """Which keys each shard has in the end."""
        groups = (FIRST_GROUP, *self._watch.births)
        return {group: self._keys(group, self._watch.groups[group].agreement.chosen_through) for group in groups}

    def decided(self, group: int) -> Iterator[Request]:
        """Every command that has had an effect on keys of the shard, and on others as long as those were with them."""
        once = Once()
        way = [(group, self._watch.groups[group].agreement.chosen_through)]
        while way[0][0] in self._watch.births:
            parent, birth = self._watch.births[way[0][0]]
            way.insert(0, (parent, birth.slot))
        first = 1
        for number, through in way:
            chosen = self._watch.groups[number].agreement.chosen
            for slot in range(first, through + 1):
                keys = self._keys(number, slot - 1)
                for data in decode_entry(slot, chosen[slot].payload).commands:
                    command = Command.FromString(data)
                    if once.takes_effect(command, foreign=is_foreign(command, keys)):
                        yield from requested(command)
            first = through + 1

    def _keys(self, group: int, slot: int) -> Keys:
        """Those that a shard has after this slot of its log."""
        start, end = b"", b""
        if group in self._watch.births:
            _, birth = self._watch.births[group]
            start, end = birth.start, birth.end
        for parent, birth in self._watch.births.values():
            if parent == group and birth.slot <= slot:
                end = birth.start if not end else min(end, birth.start)
        return Keys(start, end)


def is_foreign(command: Command, keys: Keys) -> bool:
    """Whether a command is about keys that are not all among these."""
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
    """What callers saw of these keys. Of a range that goes beyond them their part; a count that does tells nothing."""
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
    """As a range without a limit, up to the last row that was told where the limit was met."""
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
