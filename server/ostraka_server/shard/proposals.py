"""Writes on their way into the log: queued, gathered into entries, matched with what was decided.

Rule 1: a queued write surely had no effect; it may be sent elsewhere.
Rule 2: a proposed write's fate is its slot's. Entries carry who proposed them and a running number, so that no two are
equal: the slot decided with the very bytes means done, with other bytes surely not done, nothing yet means unknown.
Rule 3: a slot may be proposed for twice. Who leads again may be promised by a quorum that never saw what it proposed
before, and begin below it; a third leader may still find either of the two, and get it decided.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.disk.store import DamagedStore
from ostraka_server.machine import Machine
from ostraka_server.values import Ballot, Entry, ReplicaId
from ostraka_server.wire.entry_pb2 import Entry as EntryPayload
from ostraka_server.wire.entry_pb2 import Split

ENTRY_BYTES_MAX = 1 << 20
"""Commands are gathered into an entry up to so many bytes; a single larger one gets an entry of its own."""

ENTRY_COMMANDS_MAX = 4096

ENDED_BYTES_MAX = 8 << 20
"""Writes are gathered into an entry until the values that they end are so large: these become the past, which is held
until the store has it, and only between two entries a machine waits for its store. Many writes in one request that end
more than that by themselves are refused: their client then asks for each by itself."""

_ENDS_TOO_MUCH = (
    f"this batch of writes replaces or deletes more than {ENDED_BYTES_MAX} bytes of old values (ENDED_BYTES_MAX): "
    "send the writes in smaller batches"
)

LAZY_S = 0.01
"""A write for which nobody waits may wait so long for another one, to share its entry."""

_COMMAND_FRAME_BYTES = 6
"""What an entry spends on a command beside its bytes, at most."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Writes that share an entry."""

    payload: bytes
    calls: tuple[Call, ...]


class Proposals:
    """One group's writes on this node."""

    def __init__(
        self, proposer: ReplicaId, ended: Callable[[Call], Iterable[int]], entry_bytes_max: int = ENTRY_BYTES_MAX
    ) -> None:
        """`ended`: the bytes of each value that a write would replace or delete at present."""
        self._proposer = proposer
        self._ended = ended
        self._entry_bytes_max = entry_bytes_max
        self._queue: deque[Call] = deque()
        self._lazy: list[Call] = []
        self.due = inf
        """By when the lazy ones are to be proposed, if nothing else is before."""
        self._number = 0
        self._proposed: defaultdict[int, list[Batch]] = defaultdict(list)

    @property
    def queued(self) -> int:
        """How many writes wait to be proposed."""
        return len(self._queue)

    def __len__(self) -> int:
        return len(self._queue) + len(self._lazy) + len(self._proposed)

    def wants(self, now: float) -> bool:
        """Whether there is something to be proposed now."""
        return bool(self._queue) or now >= self.due

    def add(self, call: Call) -> None:
        """Queue a write. The gateway bounds how many calls there are."""
        self._queue.append(call)

    def add_lazily(self, call: Call, now: float) -> None:
        """Queue a write for which nobody waits: it shares the entry of the next one, if that comes soon."""
        self._lazy.append(call)
        self.due = min(self.due, now + LAZY_S)

    def hurry(self) -> None:
        """Somebody waits for a lazy one."""
        self.due = -inf if self._lazy else inf

    def _take_lazy(self) -> None:
        """They come first: what has made the entry may have to wait for what they end."""
        if self._lazy:
            self._queue.extendleft(reversed(self._lazy))
            self._lazy.clear()
            self.due = inf

    def next_batch(self, ballot: Ballot, wall_ms: int, level: int, group_ms: int = 0) -> Batch | None:
        """Gather queued writes into one entry of a feature level, stamped with both times; None where none is queued.

        What deletes ranges has an entry to itself: between two entries a machine can wait for its store."""
        self._take_lazy()
        calls: list[Call] = []
        size = ended = 0
        while self._queue and len(calls) < ENTRY_COMMANDS_MAX:
            call = self._queue[0]
            if not call.is_done:
                size += len(call.command) + _COMMAND_FRAME_BYTES
                size += self._entry_bytes_max if call.deletes_ranges else 0  # for what it may take when applied
                ended += self._ended_bytes(call)
                if calls and (size > self._entry_bytes_max or ended > ENDED_BYTES_MAX):
                    break
                if call.kind in ("puts", "batch") and ended > ENDED_BYTES_MAX:
                    call.respond(errors.too_large(_ENDS_TOO_MUCH))
                    size = ended = 0
                else:
                    calls.append(call)
            self._queue.popleft()
        if not calls:
            return None
        return self._batch(ballot, wall_ms, level, group_ms, [call.command for call in calls], calls)

    def own(
        self,
        ballot: Ballot,
        wall_ms: int,
        level: int,
        group_ms: int = 0,
        commands: Sequence[Command] = (),
        split: Split | None = None,
    ) -> Batch:
        """An entry of the leader's own, for which nobody waits: it raises the feature level, tells the time, or splits
        the shard."""
        return self._batch(ballot, wall_ms, level, group_ms, [each.SerializeToString() for each in commands], (), split)

    def _batch(
        self,
        ballot: Ballot,
        wall_ms: int,
        level: int,
        group_ms: int,
        commands: Sequence[bytes],
        calls: Sequence[Call],
        split: Split | None = None,
    ) -> Batch:
        self._number += 1
        entry = EntryPayload(
            format=level,
            proposer=self._proposer,
            round=ballot.round,
            number=self._number,
            wall_ms=wall_ms,
            group_ms=group_ms,
            commands=commands,
            split=split,
        )
        return Batch(entry.SerializeToString(), tuple(calls))

    def _ended_bytes(self, call: Call) -> int:
        """Of the values that it ends, as far as they matter: to read all that many puts replace could take seconds."""
        ended = 0
        for size in self._ended(call):
            ended += size
            if ended > ENDED_BYTES_MAX:
                break
        return ended

    def proposed(self, slot: int, batch: Batch) -> None:
        """`batch` was proposed for `slot`."""
        self._proposed[slot].append(batch)

    def settle(self, entry: Entry) -> tuple[tuple[Call, ...], list[Call]]:
        """The writes that the decided entry carries, in its order, and those that lost their slot to it."""
        carried: tuple[Call, ...] = ()
        lost: list[Call] = []
        for batch in self._proposed.pop(entry.slot, ()):
            if batch.payload == entry.payload:
                carried = batch.calls
            else:
                lost.extend(batch.calls)
        return carried, lost

    def forget(self, through: int) -> list[Call]:
        """The writes proposed for slots up to `through`, whose entries nobody will show here any more."""
        passed = [slot for slot in self._proposed if slot <= through]
        return [call for slot in passed for batch in self._proposed.pop(slot) for call in batch.calls]

    def take_queued(self) -> list[Call]:
        """Give up what is queued, for someone else to take: this replica does not lead."""
        self._take_lazy()
        queued = [call for call in self._queue if not call.is_done]
        self._queue.clear()
        return queued

    def expire(self, now: float) -> None:
        """Answer the calls whose deadline has passed, truthfully; forget the queued ones that have their answer."""
        for call in self._queue:
            if call.deadline <= now:
                call.respond(errors.deadline(surely_not_done=True))
        self._queue = deque(call for call in self._queue if not call.is_done)
        for batches in self._proposed.values():
            for call in (call for batch in batches for call in batch.calls):
                if call.deadline <= now:
                    call.respond(errors.deadline(surely_not_done=False))


def ended_by(call: Call, machine: Machine) -> Iterator[int]:
    """Bytes of what a write would replace or delete by name, value by value."""
    for key in call.written_keys:
        try:
            row = machine.get(key)
        except DamagedStore:  # which the write that ends it will meet
            row = None
        yield 0 if row is None else len(row.value)
    if call.needs_leases:
        yield from (machine.lessor.ended_bytes(*part) for part in call.parts)
