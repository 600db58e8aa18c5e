"""Which of a node's groups have something to do, and when: a turn visits no others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from ostraka_server.replication.group import Group

POSTPONED_S = 0.01
"""A follower that has left decided entries unapplied is due so much later."""


class Schedule:
    """One driver's. Groups are known by their numbers; dictionaries stand for sets, to keep an order."""

    def __init__(self, groups: Mapping[int, Group]) -> None:
        self._groups = groups
        self.awake: dict[int, None] = {}
        """Groups that have something for the next turn."""
        self.waiting: dict[int, None] = {}
        """Those with calls that wait, whose deadlines may pass."""
        self.postponed: dict[int, float] = {}
        """Followers that have left decided entries for their next turn, and by when that is to be."""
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

    def may_postpone(self, group: Group) -> bool:
        """Whether a group is to apply later. What nobody here waits for is postponed, once, while somebody waits for
        votes: these would else find the node busy."""
        return not group.leads and self.awaits_votes() and not group.waiting and group.id not in self.postponed

    def postpone(self, group: Group, now: float) -> None:
        """It has left decided entries for its next turn."""
        self.postponed[group.id] = now + POSTPONED_S

    def awaits_votes(self) -> bool:
        """Whether calls wait in a group that is led here, and has proposed what is not decided yet."""
        for number in self.waiting:
            if (lead := self._groups[number].replica.leadership) is not None and lead.pending:
                return True
        return False
