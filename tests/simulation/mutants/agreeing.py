"""Bugs in how replicas promise, accept and adopt entries, and in how they count votes."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from ostraka_server.base.values import NO_OP, Ballot
from ostraka_server.rules.paxos import epoch, replica
from ostraka_server.rules.paxos.acceptor import Acceptor
from ostraka_server.rules.paxos.adoption import adopt, open_slots
from ostraka_server.rules.paxos.leadership import Leadership
from ostraka_server.rules.paxos.messages import Accept, Accepted, Message, Promise
from ostraka_server.rules.paxos.quorum import majority
from ostraka_server.rules.paxos.ready import Ready
from ostraka_server.rules.paxos.replica import Replica
from tests.simulation.mutants.mutant import WAKES_AT, Function, Patches, method, sleeping


def accepts_below_promise() -> Patches:
    """A replica accepts entries at a ballot below its promise."""
    original = replica._HANDLERS[Accept]

    def on_accept(self: Replica, sender: int, message: Accept, now: float) -> None:
        if message.ballot >= self.ballot:
            return original(self, sender, message, now)
        for entry in message.entries:
            if entry.slot > self.decided_through:
                self.acceptor._hold(entry)
                self._ready.entries.append(entry)
        self._after_sync(sender, Accepted(message.ballot, tuple(entry.slot for entry in message.entries)))

    return [patch.dict(replica._HANDLERS, {Accept: sleeping(original, on_accept)})]


def promise_omits_accepted() -> Patches:
    """A promise omits the accepted entries."""
    return [method(Acceptor, "accepted_from", lambda self, first: ())]


def promise_omits_decided() -> Patches:
    """A promise omits the decided entries without reporting the decided prefix."""
    original = Replica._after_sync

    def after_sync(self: Replica, to: int, message: Message) -> None:
        original(self, to, replace(message, decided_through=0) if isinstance(message, Promise) else message)

    return [method(Replica, "_after_sync", after_sync)]


def adopts_lowest_ballot() -> Patches:
    """A new leader adopts the payload with the lowest ballot for a slot, instead of the highest."""

    def adopt_oldest(promises: Iterable[Promise], first: int) -> list[tuple[int, bytes]]:
        promises = list(promises)
        lowest = sorted((entry for promise in promises for entry in promise.accepted), key=lambda each: each.ballot)
        oldest = {entry.slot: entry.payload for entry in reversed(lowest)}
        return [(slot, oldest.get(slot, NO_OP)) for slot, _ in adopt(promises, first)]

    return [_recovery("adopt", adopt, adopt_oldest)]


def nothing_adopted() -> Patches:
    """A new leader ignores all entries that were accepted before."""
    return [_recovery("adopt", adopt, lambda promises, first: [])]


def faulty_is_empty() -> Patches:
    """A slot whose entry is damaged counts as empty."""
    return [_recovery("open_slots", open_slots, lambda promises, first, members, quorum: [])]


def _recovery(name: str, sound: Function, bug: Function) -> AbstractContextManager[Any]:
    """Patch a function that a new leader calls with the promises and its first undecided slot."""

    def either(promises: Iterable[Promise], first: int, *more: int) -> Any:
        return (bug if first > WAKES_AT else sound)(promises, first, *more)

    return patch.object(replica, name, either)


def decided_for_older_ballot() -> Patches:
    """A leader's `decided_through` is applied to entries of any ballot."""

    def mark_decided(self: Acceptor, ballot: Ballot, through: int, ready: Ready) -> bool:
        while self.decided_through < through:
            entry = self.accepted.get(self.decided_through + 1)
            if entry is None:
                return False
            self._decide(entry, ready)
        return True

    return [method(Acceptor, "mark_decided", mark_decided)]


def hole_not_filled() -> Patches:
    """A new leader skips a slot that no promise reported."""

    def begin_to_lead(self: Replica, campaign: Any, now: float) -> None:
        first = self.decided_through + 1
        promises = campaign.promises.values()
        reported = {entry.slot for promise in promises for entry in promise.accepted}
        self._campaign = None
        self.leader = self.id
        lead = Leadership(campaign.ballot, self.others, self.quorum, self.config, self.acceptor, now)
        for slot, payload in adopt(promises, first):
            lead.next_slot = slot
            if slot in reported:
                lead.propose(payload, now, self._ready)
        lead.next_slot = max(reported | {first - 1}) + 1
        lead.begin((), now, self._ready)
        self.leadership = lead

    return [method(Replica, "_lead", begin_to_lead)]


def duplicate_acks_counted() -> Patches:
    """Duplicate votes of a replica are counted separately."""
    original = Leadership.accepted

    def accepted(self: Leadership, voter: int, slots: Iterable[int], now: float, ready: Ready) -> None:
        for slot in slots:
            if pending := self.pending.get(slot):
                pending.accepted_by.add(voter << 8 | len(pending.accepted_by))
        original(self, voter, (), now, ready)

    return [method(Leadership, "accepted", accepted, decided=lambda lead: min(lead.pending, default=0))]


WAKES_AT_S = 8.0
"""The time on a node's clock at which the bug becomes active. No unit test runs that long."""


def waits_for_all() -> Patches:
    """A slot is decided only when all replicas have accepted it, so one failed node stops all progress."""
    original = Leadership.accepted

    def accepted(self: Leadership, voter: int, slots: Iterable[int], now: float, ready: Ready) -> None:
        quorum = self._quorum
        if now > WAKES_AT_S:
            self._quorum = len(self.heard) + 1
        original(self, voter, slots, now, ready)
        self._quorum = quorum

    return [patch.object(Leadership, "accepted", accepted)]


def quorum_of_half() -> Patches:
    """Two of four replicas count as a majority. The bug is active from the start, because no unit test detects it."""
    return [patch.object(epoch, "majority", lambda members: 2 if members == 4 else majority(members))]
