"""Delays the Accepts for followers that the quorum does not need, and merges them ("thrifty" Paxos).

Such a *spare* follower then runs one iteration and one sync for many entries, and the leader handles one message and
one vote for them. Likewise, only the fastest followers receive the heartbeats that confirm reads.

Rule 1. No message is changed in meaning. To consensus, this is only a delay or a loss in the network.
Rule 2. A deferred Accept is sent before any other message of its group to that follower, so with the next regular
heartbeat at the latest.
Rule 3. Accepts for a follower that serves reads are not deferred, because its reads wait for them.
Rule 4. A deferred Accept is also sent once an entry has waited `DEFERRED_S` for its quorum, or when the Accept reaches
half a window of entries or exceeds `DEFERRED_BYTES_MAX`.
Rule 5. A heartbeat that begins a round for reads is withheld from the followers that the previous round did not need.
It is sent if the round is unconfirmed after `DEFERRED_S`, and is dropped otherwise. No other heartbeat is withheld.
Rule 6. A follower for which the round obtains a read index receives the heartbeat, because an older release learns only
from heartbeats and Accepts that this index is decided.
"""

from __future__ import annotations

from functools import partial
from math import inf

from ostraka.clock import Clock
from ostraka_server.driver.codec import ReplicaMessage
from ostraka_server.driver.outbox import Outbox
from ostraka_server.paxos.messages import Accept, Heartbeat
from ostraka_server.shard.group import Group
from ostraka_server.values import ReplicaId

DEFERRED_S = 0.05
"""How long an entry or a read waits for its quorum before the leader also turns to the other followers.

One write or read suffers this delay if the fastest follower stalls.
"""

DEFERRED_BYTES_MAX = 256 << 10
"""The payload bytes that are deferred for one follower of a group. Merging larger messages saves nothing."""


class Deferral:
    """A filter in front of the outbox, through which all replica messages of a node pass."""

    def __init__(self, outbox: Outbox, clock: Clock) -> None:
        self._outbox = outbox
        self._clock = clock
        self._deferred: dict[tuple[Group, ReplicaId], Accept] = {}
        self._withheld: dict[tuple[Group, ReplicaId], tuple[Heartbeat, float]] = {}
        """The latest heartbeat that was withheld from each follower, and the time from which its round needs it."""
        self._has_timer = False

    def put(self, group: Group, to: ReplicaId, message: ReplicaMessage) -> None:
        """Put a message into the outbox, unless it is an Accept or a heartbeat that the quorum does not need yet."""
        if isinstance(message, Heartbeat) and _is_spare_for_round(group, to, message):
            needed_at = self._clock.now() + DEFERRED_S
            self._withheld[group, to] = message, needed_at
            self._set_timer(needed_at)
        else:
            self._defer_or_pass_on(group, to, message)

    def _defer_or_pass_on(self, group: Group, to: ReplicaId, message: ReplicaMessage) -> None:
        if (earlier := self._deferred.pop((group, to), None)) is not None:
            if isinstance(message, Accept) and _continues(earlier, message):
                message = Accept(message.ballot, earlier.entries + message.entries, message.decided_through)
            else:
                self._pass_on(group, to, earlier)
        if isinstance(message, Accept) and self._can_wait(group, to, message):
            self._deferred[group, to] = message
            self._set_timer(self._clock.now() + DEFERRED_S)
        else:
            self._pass_on(group, to, message)

    def _can_wait(self, group: Group, to: ReplicaId, accept: Accept) -> bool:
        leadership = group.replica.leadership
        return (
            leadership is not None
            and to in leadership.spare
            and len(accept.entries) < group.replica.config.window_entries // 2  # A longer lag makes it unready.
            and to not in group.read_index.readers(self._clock.now())
            and sum([len(entry.payload) for entry in accept.entries]) <= DEFERRED_BYTES_MAX
        )

    def _set_timer(self, when: float) -> None:
        if not self._has_timer and when < inf:
            self._has_timer = True
            self._clock.call_at(when, partial(self._send_needed, when))

    def _send_needed(self, by: float) -> None:
        self._has_timer = False
        for group, to in [each for each in self._deferred if _needed_at(each[0]) <= by]:
            self._pass_on(group, to, self._deferred.pop((group, to)))
        self._send_withheld(by)
        self._outbox.send()
        times = [_needed_at(group) for group, _ in self._deferred] + [at for _, at in self._withheld.values()]
        self._set_timer(min(times, default=inf))

    def _send_withheld(self, by: float) -> None:
        """Send the heartbeats whose rounds have waited too long, and forget those whose rounds have ended."""
        withheld, self._withheld = self._withheld, {}
        for (group, to), (heartbeat, needed_at) in withheld.items():
            if not _is_awaited(group, heartbeat):
                continue
            if needed_at <= by:
                self._defer_or_pass_on(group, to, heartbeat)
            else:
                self._withheld[group, to] = heartbeat, needed_at

    def _pass_on(self, group: Group, to: ReplicaId, message: ReplicaMessage) -> None:
        if (node := group.names.get(to)) is not None:  # A voter's node may have been replaced under its name.
            self._outbox.put(node, group.id, group.replica.id, to, message)


def _needed_at(group: Group) -> float:
    """Return the time from which the group needs the votes of the followers whose Accepts are deferred."""
    lead = group.replica.leadership
    return -inf if lead is None else next((each.sent_at + DEFERRED_S for each in lead.pending.values()), inf)


def _is_awaited(group: Group, heartbeat: Heartbeat) -> bool:
    """Return whether reads are waiting for the round that this heartbeat began."""
    lead = group.replica.leadership
    return lead is not None and lead.ballot == heartbeat.ballot and lead.reads.awaits(heartbeat.nonce)


def _is_spare_for_round(group: Group, to: ReplicaId, heartbeat: Heartbeat) -> bool:
    """Return whether the heartbeat only confirms reads, and faster followers are expected to confirm them."""
    lead = group.replica.leadership
    fastest = () if lead is None else lead.reads.fastest
    if not fastest or to in fastest:
        return False
    return _is_awaited(group, heartbeat) and not group.read_index.is_confirming_for(to)


def _continues(earlier: Accept, later: Accept) -> bool:
    return earlier.ballot == later.ballot and earlier.entries[-1].slot + 1 == later.entries[0].slot
