"""Accepts for followers that no quorum waits for are sent a little later, several as one ("thrifty" Paxos).

Such a follower then takes one turn and one sync for many entries, and its leader one message and one vote.

Rule 1: nothing is dropped or changed in meaning. To consensus this is a network that delays.
Rule 2: an Accept leaves before any other message of its group to that follower, so with the next heartbeat at the
latest. Only errands overtake it: their receiver is about to propose, and would first have to wait for a sync.
Rule 3: a follower that serves reads gets its entries at once: its readers wait for them.
Rule 4: it also leaves once an entry has waited for its quorum for `DEFERRED_S`, and with half a window of entries or
over `DEFERRED_BYTES_MAX`.
"""

from __future__ import annotations

from functools import partial
from math import inf

from ostraka.clock import Clock
from ostraka_server.driver.codec import ReplicaMessage
from ostraka_server.driver.errands import ErrandMessage
from ostraka_server.driver.outbox import Outbox
from ostraka_server.paxos.messages import Accept
from ostraka_server.shard.group import Group
from ostraka_server.values import ReplicaId

DEFERRED_S = 0.05
"""What a write loses, once, where the follower that was quickest stalls."""
DEFERRED_BYTES_MAX = 256 << 10
"""Of payloads, for one follower of a group. More cost by their bytes, and gain nothing by waiting."""


class Deferral:
    """Stands before a node's outbox."""

    def __init__(self, outbox: Outbox, clock: Clock) -> None:
        self._outbox = outbox
        self._clock = clock
        self._deferred: dict[tuple[Group, ReplicaId], Accept] = {}
        self._is_armed = False

    def put(self, group: Group, to: ReplicaId, message: ReplicaMessage) -> None:
        """Into the outbox, now or soon."""
        if isinstance(message, ErrandMessage):
            return self._pass_on(group, to, message)
        if (earlier := self._deferred.pop((group, to), None)) is not None:
            if isinstance(message, Accept) and _continues(earlier, message):
                message = Accept(message.ballot, earlier.entries + message.entries, message.decided_through)
            else:
                self._pass_on(group, to, earlier)
        if isinstance(message, Accept) and self._can_wait(group, to, message):
            return self._defer(group, to, message)
        self._pass_on(group, to, message)

    def _can_wait(self, group: Group, to: ReplicaId, accept: Accept) -> bool:
        lead = group.replica.leadership
        return (
            lead is not None
            and to in lead.spare
            and len(accept.entries) < group.replica.config.window_entries // 2  # else it would count as not ready
            and to not in group.readers(self._clock.now())
            and sum([len(entry.payload) for entry in accept.entries]) <= DEFERRED_BYTES_MAX
        )

    def _defer(self, group: Group, to: ReplicaId, accept: Accept) -> None:
        self._deferred[group, to] = accept
        self._look_at(self._clock.now() + DEFERRED_S)

    def _look_at(self, when: float) -> None:
        if not self._is_armed and when < inf:
            self._is_armed = True
            self._clock.call_at(when, partial(self._send_needed, when))

    def _send_needed(self, by: float) -> None:
        self._is_armed = False
        for group, to in [each for each in self._deferred if _needed_at(each[0]) <= by]:
            self._pass_on(group, to, self._deferred.pop((group, to)))
        self._outbox.send()
        self._look_at(min((_needed_at(group) for group, _ in self._deferred), default=inf))

    def _pass_on(self, group: Group, to: ReplicaId, message: ReplicaMessage) -> None:
        self._outbox.put(group.members[to], group.id, group.replica.id, to, message)


def _needed_at(group: Group) -> float:
    """From when on the group counts on its spare followers (rule 4)."""
    lead = group.replica.leadership
    return -inf if lead is None else next((each.sent_at + DEFERRED_S for each in lead.pending.values()), inf)


def _continues(earlier: Accept, later: Accept) -> bool:
    return earlier.ballot == later.ballot and earlier.entries[-1].slot + 1 == later.entries[0].slot
