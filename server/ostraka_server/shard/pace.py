"""The time that a turn has for applying. All groups of a node share it: one delete over many shards is a long entry in
each, and all of them in a row would keep the node from its heartbeats.

Rule 1: no entry is begun once the turn has applied for `APPLY_S`.
Rule 2: entries that delete no ranges get as much again: a shard's puts and renewals do not queue behind those.
Rule 3: groups that had to wait go on first in the next turns, in the order in which they were stopped.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from google.protobuf.message import DecodeError

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.calls.call import deletes_ranges
from ostraka_server.machine.entry import decode_entry
from ostraka_server.values import Entry

APPLY_S = 0.05


class Pace:
    """One driver's."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._spent_s = 0.0
        self._short_until_s = inf
        self._stopped: dict[Callable[[], None], None] = {}

    def spend(self, since: float) -> None:
        """An entry was applied."""
        self._spent_s += self.now() - since

    def stops(self, entry: Entry, go_on: Callable[[], None]) -> bool:
        """Whether a group's next entry has to wait; `go_on` is called then, in a later turn."""
        if self._spent_s < APPLY_S:
            return False
        self._short_until_s = min(self._short_until_s, self._spent_s + APPLY_S)
        if self._spent_s < self._short_until_s and not _deletes_ranges(entry):
            return False
        self._stopped[go_on] = None
        return True

    def go_on(self) -> None:
        """There is time again: a turn has sent what others wait for."""
        self._spent_s, self._short_until_s = 0.0, inf
        while self._stopped and self._spent_s < APPLY_S:
            go_on = next(iter(self._stopped))
            del self._stopped[go_on]
            go_on()


def _deletes_ranges(entry: Entry) -> bool:
    try:
        commands = list(map(Command.FromString, decode_entry(entry.slot, entry.payload).commands))
    except DecodeError:  # which the machine refuses
        return False
    return any(map(deletes_ranges, commands))
