"""What a replica has applied: its machine, and the decided entries on their way into it.

All of it may be lost: the disk has damaged the store, or the log begins behind it. Then nothing is applied, read or led
until a snapshot is installed; the replica keeps voting.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf

from ostraka_server.disk.store import DamagedStore
from ostraka_server.logging_setup import fields
from ostraka_server.machine import Change, ChildShard, LockChange, Machine, Result
from ostraka_server.metrics.histogram import Histogram, quadrupling, seconds
from ostraka_server.shard.pace import Pace
from ostraka_server.shard.proposals import ENTRY_COMMANDS_MAX
from ostraka_server.shard.unflushed import Unflushed
from ostraka_server.values import Entry, Row

TURN_BYTES_MAX = 16 << 20
"""Once so much more is held for what was applied, be it one large delete, the rest waits for the next turn."""

BACKLOG_BYTES_MAX = 16 << 20
"""Payload bytes of decided entries in memory; beyond, entries are read from the log once their turn comes."""

log = logging.getLogger("ostraka.group")


@dataclass(slots=True)
class LockStats:
    """Of locks, while this replica led."""

    lost: int = 0
    """Held until the lease ran out, or somebody else ended it."""
    waits: Histogram = field(default_factory=seconds)
    """Seconds from asking for one to having it."""
    holds: Histogram = field(default_factory=seconds)
    """Seconds for which one was held."""

    def note(self, changes: Iterable[LockChange]) -> None:
        """Count what an entry has changed."""
        for _, change, claim in changes:
            if change is Change.GRANTED:
                self.waits.observe((claim.held_ms - claim.since_ms) / 1000)
            elif change in (Change.RELEASED, Change.LOST):
                self.holds.observe((claim.ended_ms - claim.held_ms) / 1000)
                self.lost += change is Change.LOST


@dataclass(slots=True)
class GroupStats:
    """Counted since the process started."""

    proposals: int = 0
    proposal_failures: int = 0
    commands: int = 0
    reads: int = 0
    keys_read: int = 0
    """That gets asked for, and that ranges gave: what a split divides. A transaction counts as one."""
    damaged_stores: int = 0
    leaders: int = 0
    """Times that a leader became known here, be it the former one."""
    entry_commands: Histogram = field(default_factory=lambda: quadrupling(1, ENTRY_COMMANDS_MAX))
    """Commands in each entry proposed."""
    locks: LockStats = field(default_factory=LockStats)


class Backlog:
    """Decided entries that wait to be applied: the next ones in memory, the rest in the log, where all of them are.
    Slots leave in order, from the one after `applied` on."""

    def __init__(self, applied: int) -> None:
        self._entries: deque[Entry] = deque()
        self._bytes = 0
        self._last = applied

    def __bool__(self) -> bool:
        return bool(self._entries)

    def extend(self, entries: Iterable[Entry]) -> None:
        """Keep those that follow on what is here, as far as there is room."""
        for entry in entries:
            if entry.slot == self._last + 1 and (not self._entries or self._bytes < BACKLOG_BYTES_MAX):
                self._entries.append(entry)
                self._bytes += len(entry.payload)
                self._last = entry.slot

    @property
    def first(self) -> Entry:
        """The one that `take` gives."""
        return self._entries[0]

    def take(self) -> Entry:
        """The next entry."""
        entry = self._entries.popleft()
        self._bytes -= len(entry.payload)
        return entry

    def restart(self, applied: int) -> None:
        """Everything through `applied` has been had otherwise."""
        self._entries.clear()
        self._bytes = 0
        self._last = applied

    def unread(self, decided_through: int) -> tuple[int, int] | None:
        """First and last slot to be read from the log now, where nothing is here but something is decided."""
        if self._entries or self._last >= decided_through:
            return None
        return self._last + 1, decided_through


class Applier:
    """One group's on this node."""

    def __init__(
        self,
        group: int,
        machine: Machine,
        *,
        decided_through: int,
        base: int,
        unflushed_max: int,
        unflushed: Unflushed,
        stats: GroupStats,
        on_applied: Callable[[Entry, Sequence[Result]], None],
        on_progress: Callable[[], None],
        on_lost: Callable[[], None],
        on_split: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        """`base`: the log holds no entries through it. Where the machine does not have them either, its store is lost.
        `unflushed_max`: applied entries that the store may lack; `unflushed`: the memory that they may take.

        `on_applied` is told of each entry and what came of its commands, `on_progress` that more may have been applied
        outside a turn, `on_lost` that the store turned out to be damaged, `on_split` that the entry just applied has
        split off a shard: then nothing more is applied until `go_behind`. `wake` has the driver turn the group."""
        self.group = group
        self.machine = machine
        self.stats = stats
        self.base = base
        """The log holds no entries through it, or will soon not hold them."""
        self.lost = machine.applied_slot < base
        self.decided_through = decided_through
        """As the Readies tell it: what goes beyond is not in the log yet."""
        self._unflushed_max = unflushed_max
        self.unflushed = unflushed
        self.pace = Pace(float)
        """The node's, once a driver turns the group."""
        self.store_stays = False
        """Whether the store is kept as it is for a while: how many entries it lacks is no matter then."""
        self.borrows = False
        """Whether the machine is over another shard's store. Then nothing is flushed: its own would get the changes
        alone, and pass for the whole."""
        self._on_applied = on_applied
        self._on_progress = on_progress
        self._on_lost = on_lost
        self._on_split = on_split
        self._wake = wake
        self.stands = machine.key_range.has_divided(machine.applied_slot)
        """Whether it waits behind a split: the state after it is what the new shard begins with."""
        self._backlog = Backlog(machine.applied_slot)
        self.sampled_digests: dict[int, bytes | None] = {}
        """The state digests that `divergence.py` has requested, by slot. None until the slot has been applied."""

    def get(self, key: bytes) -> Row | None:
        """A row of this replica's own state. Raises DamagedStore, and takes the store for lost."""
        try:
            return self.machine.get(key)
        except DamagedStore as damage:
            self.damaged(damage)
            raise

    @property
    def unread(self) -> tuple[int, int] | None:
        """First and last slot of the decided entries that are to be read from the log for `refill`."""
        return None if self.lost else self._backlog.unread(self.decided_through)

    @property
    def stored_split(self) -> ChildShard | None:
        """The split whose state the store holds: its new shard may be begun from that."""
        slot = self.machine.applied_slot - self.machine.unflushed_entries
        return next((birth for birth in self.machine.key_range.children if birth.slot == slot), None)

    @property
    def lags(self) -> bool:
        """Whether what is decided and not applied piles up here: a leader then proposes nothing."""
        return bool(self._backlog) or self.unread is not None

    def apply(self, entries: Iterable[Entry]) -> None:
        """Take decided entries, and apply as far as the bounds allow. The rest waits for `go_on`."""
        self._backlog.extend(entries)
        self._apply_backlog()

    def keep(self, entries: Iterable[Entry]) -> None:
        """Take decided entries. They wait for `go_on` or `apply_some`."""
        self._backlog.extend(entries)

    def apply_some(self, payload_bytes: int) -> bool:
        """Apply entries that were kept until they have had so many bytes; whether there are more, and room for them."""
        self._apply_backlog(payload_bytes)
        return self._may_apply()

    def refill(self, entries: Iterable[Entry]) -> None:
        """Entries that follow on what was applied, read from the log."""
        self._backlog.extend(entries)
        self.go_on()

    def go_on(self) -> None:
        """Apply what waits, now that the store has caught up or another turn has come."""
        self._apply_backlog()
        self._on_progress()
        if self.unread is not None:  # only a turn reads the log, and a group at rest takes none by itself
            self._wake()

    def flushed(self) -> None:
        """The store has what was last set apart for it: there may be room for more."""
        self.machine.end_flush()
        self.go_on()
        self._wake()

    def go_behind(self) -> None:
        """The state after a split is kept, or needed no more."""
        self.stands = False
        self.go_on()

    def lose(self) -> None:
        """The store is damaged or about to be replaced: its machine must not be touched any more."""
        self.lost = True

    def damaged(self, damage: DamagedStore) -> None:
        """Somebody met damage in the store."""
        if not self.lost:
            self.stats.damaged_stores += 1
            log.error("store is damaged and will be rebuilt", extra=fields(group=self.group, why=str(damage)))
            self.lose()
            self._on_lost()

    def go_on_with(self, machine: Machine) -> None:
        """Another machine, whose store holds a snapshot."""
        self.machine = machine
        self.lost = self.stands = self.borrows = False
        self.decided_through = max(machine.applied_slot, self.decided_through)
        self._backlog.restart(machine.applied_slot)
        self._wake()  # what is decided behind it is read from the log in a turn

    def _apply_backlog(self, payload_bytes: float = inf) -> None:
        if not self._backlog:
            return
        machine = self.machine
        enough = machine.unflushed_bytes + TURN_BYTES_MAX
        while payload_bytes > 0 and self._may_apply():
            if machine.unflushed_bytes >= enough or self.pace.stops(self._backlog.first, self._resume):
                return self._wake()
            entry, began = self._backlog.take(), self.pace.now()
            payload_bytes -= len(entry.payload)
            self._apply(entry)
            self.pace.spend(began)

    def _resume(self) -> None:
        self.go_on()
        self._wake()  # so that the turn sees to what has come of it

    def _may_apply(self) -> bool:
        if not self._backlog or self.lost or self.stands:
            return False
        machine = self.machine
        if machine.unflushed_entries >= self._unflushed_max and not self.store_stays:
            return False
        return not self.unflushed.is_full(machine.unflushed_bytes)

    def _apply(self, entry: Entry) -> None:
        try:
            results = self.machine.apply(entry.slot, entry.payload)
        except DamagedStore as damage:  # the machine has done half of it, and is never used again
            return self.damaged(damage)
        self.stats.commands += len(results)
        if entry.slot in self.sampled_digests:
            self.sampled_digests[entry.slot] = self.machine.digest
        self._on_applied(entry, results)
        if self.machine.key_range.has_divided(entry.slot):
            self.stands = True
            self._on_split()
