"""Which of a node's groups have something to do, and when: a turn visits no others.

A node that leads some shards and follows others answers first. While it has writes of its own, it postpones applying
what others have decided, and makes up for that in the pauses between them.

Rule 1: it postpones until `POSTPONED_S` after its latest write, but not in a group that leads or in which calls wait.
An entry is postponed for as long at most, or until the sync ends that is under way then. A split is not: the new shard
needs its votes.
Rule 2: a pause begins `PAUSE_S` after the last of its own writes was answered. It is used by steps of `STEP_BYTES`, so
that the next write finds the node free soon.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf

from ostraka_server.machine.entry import decode_entry
from ostraka_server.paxos import Ready
from ostraka_server.shard.group import Group

POSTPONED_S = 0.05
PAUSE_S = 0.002
STEP_BYTES = 8 << 10
"""Of payloads; one entry may go beyond."""


class Schedule:
    """One driver's. Groups are known by their numbers; dictionaries stand for sets, to keep an order."""

    def __init__(self, groups: Mapping[int, Group]) -> None:
        self._groups = groups
        self.awake: dict[int, None] = {}
        """Groups that have something for the next turn."""
        self.waiting: dict[int, None] = {}
        """Those with calls that wait, whose deadlines may pass."""
        self.postponed: dict[int, float] = {}
        """Followers that have left decided entries unapplied, and until when they may."""
        self.step_at = inf
        """From when on a turn that has nothing else to do applies some of these."""
        self._has_writes = False
        """Whether the latest turn has left writes that wait for votes."""
        self._wrote_at = -inf
        """When the latest turn ended that began so."""
        self.deadlines: dict[int, float] = {}
        self.attend_deadlines: dict[int, float] = {}
        """By when each has to be turned, or attended to while the log syncs."""

    def due(self, deadlines: Mapping[int, float], now: float) -> Sequence[Group]:
        """The groups that are awake, or whose time has come."""
        awake, groups = self.awake, self._groups
        return [groups[number] for number, at in deadlines.items() if number in awake or at <= now]

    def note(self, group: Group) -> None:
        """What a group has done, or taken in, may have changed when it has something to do again."""
        self.note_deadlines(group)
        self.note_waiting(group)

    def note_deadlines(self, group: Group) -> None:
        self.deadlines[group.id] = min(group.deadline, self.postponed.get(group.id, inf))
        self.attend_deadlines[group.id] = group.attend_deadline

    def note_waiting(self, group: Group) -> None:
        if group.waiting:
            self.waiting[group.id] = None
        else:
            self.waiting.pop(group.id, None)

    def postpone(self, groups: Iterable[Group], turned: Iterable[tuple[Group, Ready]], now: float) -> None:
        """Settle which of a turn's groups are `postponed`. `turned`: those of them that have something to be done."""
        is_busy = self._has_writes or now < self._wrote_at + POSTPONED_S or self._awaits_votes()
        for group, ready in turned:
            if is_busy and ready.decided and not group.leads:
                self.postponed.setdefault(group.id, now + POSTPONED_S)
                if any(decode_entry(entry.slot, entry.payload).split is not None for entry in ready.decided):
                    self.postponed[group.id] = now
        for group in groups:
            if group.id in self.postponed and (self.postponed[group.id] <= now or group.leads or group.waiting):
                del self.postponed[group.id]

    def plan_step(self, now: float) -> None:
        """A turn is over."""
        if self._has_writes:
            self._wrote_at = now
        self._has_writes = self._awaits_votes()
        self.step_at = self._wrote_at + PAUSE_S if self.postponed and not self._has_writes else inf

    def take_step(self, now: float) -> Group | None:
        """Where it is time, have a group apply some of what it has postponed; that group."""
        if now < self.step_at:
            return None
        group = next((self._groups[number] for number in self.postponed), None)
        if group is not None and not group.applier.apply_some(STEP_BYTES):
            del self.postponed[group.id]
        return group

    def _awaits_votes(self) -> bool:
        """Whether calls wait in a group that is led here, and has proposed what is not decided yet."""
        for number in self.waiting:
            if (lead := self._groups[number].replica.leadership) is not None and lead.pending:
                return True
        return False
