"""ReadIndex (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4): reads wait for a read point, and are then
answered from this replica's own state.

A read point is a slot. Whoever has applied it has the effect of every write that was acknowledged before the point was
asked for. A leader has it confirmed by a round of its quorum (`paxos/reads.py`); any other replica asks the leader, who
can often tell at once.

Rule 1: a read is covered only by a request that was sent after it arrived; while one is under way, later reads wait for
the next.
Rule 2: a nonce is used once. They count up from a number drawn at random when the process starts, so that no answer to
an earlier life is taken for one to this. A request without an answer is made again under a new nonce; then answers to
the old one count no more.
Rule 3: the leader has a request confirmed by a round that begins after the request arrived, unless the request itself
confirms it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka_server.calls.call import Call
from ostraka_server.paxos import Ready, Replica
from ostraka_server.values import Ballot, ReplicaId

PATIENCE_DOUBLINGS = 4
"""A request may be on its way longer each time that one got no answer in time, up to sixteen times as long."""

READS_S = 1.0
"""A replica counts as serving reads for so long after it has asked for a read point."""


@dataclass(frozen=True, slots=True)
class AskReadPoint:
    """Which slot must I have applied, to have all that was acknowledged until now?"""

    ballot: Ballot
    nonce: int


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """For the request of this nonce: this one."""

    ballot: Ballot
    nonce: int
    slot: int
    decided: bool = False
    """Whether that is said of the leader's own ballot, which is this one: then no heartbeat need be waited for. A
    leader of another ballot may have had something else decided than what was accepted under this one."""


ReadPointMessage = AskReadPoint | ReadPoint


@dataclass(frozen=True, slots=True)
class _Request:
    nonce: int
    leader: ReplicaId
    due: float


class Asking:
    """A replica's own requests: at most one under way."""

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._request: _Request | None = None
        self._unanswered = 0

    @property
    def under_way(self) -> bool:
        return self._request is not None

    @property
    def deadline(self) -> float:
        """When the one under way is to be given up."""
        return inf if self._request is None else self._request.due

    def begin(self, nonce: int, leader: ReplicaId, now: float) -> None:
        """A request leaves for `leader`."""
        assert self._request is None, "one at a time"
        patience_s = self._patience_s * 2 ** min(self._unanswered, PATIENCE_DOUBLINGS)
        self._request = _Request(nonce, leader, now + patience_s)

    def give_up(self, leader: ReplicaId | None, now: float) -> int | None:
        """The nonce of the request that need not be waited for any more: it took too long, or another leads by now."""
        request = self._request
        if request is None or (request.leader == leader and now < request.due):
            return None
        self._request = None
        self._unanswered += 1
        return request.nonce

    def answered(self, nonce: int) -> bool:
        """Whether an answer is that to the request under way, which is over then."""
        if self._request is None or self._request.nonce != nonce:
            return False
        self._request = None
        self._unanswered = 0
        return True


class Askers:
    """A leader's: who waits for a read point. Of each replica the latest request counts; it waits for no other."""

    def __init__(self) -> None:
        self._waiting: dict[ReplicaId, AskReadPoint] = {}
        self._confirming: dict[int, dict[ReplicaId, AskReadPoint]] = {}

    def __bool__(self) -> bool:
        """Whether somebody waits for a read to begin."""
        return bool(self._waiting)

    def add(self, replica: ReplicaId, request: AskReadPoint) -> None:
        """A request arrived."""
        self._waiting[replica] = request

    def asked(self, read: int) -> None:
        """What waits is covered by the read of this number."""
        if self._waiting:
            self._confirming[read] = self._waiting
            self._waiting = {}

    def confirmed(self, read: int, slot: int, ballot: Ballot) -> Sequence[tuple[ReplicaId, ReadPoint]]:
        """Whom to tell what, now that the read of this number has its point. `ballot`: this leader's."""
        asked = self._confirming.pop(read, {})
        return [
            (replica, ReadPoint(each.ballot, each.nonce, slot, decided=each.ballot == ballot))
            for replica, each in asked.items()
        ]

    def clear(self) -> None:
        """This replica leads no more: they will ask another."""
        self._waiting.clear()
        self._confirming.clear()


class _Asked(NamedTuple):
    calls: list[Call]
    at: float


class _Confirmed(NamedTuple):
    slot: int
    asked: _Asked


class PendingReads:
    """The reads of one group on this node that wait for a read point: gathered, confirmed together, answered once the
    state has applied it. A read number stands for all reads gathered in one turn."""

    def __init__(self, first_number: int = 1) -> None:
        self._next_number = first_number
        self._queued: list[Call] = []
        self._asked: dict[int, _Asked] = {}
        self._confirmed: list[_Confirmed] = []
        self._fresh_slot, self._fresh_at = 0, -inf  # the latest read point that was applied, and when it was asked for

    def __len__(self) -> int:
        return len(self._queued) + len(self._asked) + len(self._confirmed)

    @property
    def calls(self) -> int:
        """How many reads wait here."""
        waiting = (*self._asked.values(), *(each.asked for each in self._confirmed))
        return len(self._queued) + sum(len(asked.calls) for asked in waiting)

    @property
    def queued(self) -> bool:
        """Whether reads wait to be asked for."""
        return bool(self._queued)

    def add(self, call: Call) -> None:
        """A read arrived."""
        self._queued.append(call)

    def ask(self, now: float) -> int:
        """Number the reads gathered since the last call, be it none, to ask for their read point now."""
        number = self._next_number
        self._next_number += 1
        self._asked[number] = _Asked(self._queued, now)
        self._queued = []
        return number

    def ask_again(self, read: int) -> None:
        """No answer came to this number: its reads wait for the next one."""
        self._queued = [*self._asked.pop(read).calls, *self._queued]

    def confirmed(self, read: int, slot: int) -> None:
        """The reads of this number may be answered once `slot` is applied."""
        self._confirmed.append(_Confirmed(slot, self._asked.pop(read)))

    def failed(self, read: int) -> list[Call]:
        """This replica can no longer confirm them: somebody else may."""
        return [call for call in self._asked.pop(read).calls if not call.is_done]

    def take_queued(self, *, of_leaders: bool = False) -> list[Call]:
        """Give up what was not asked for yet, for somebody else to answer; `of_leaders`: only what needs the leader."""
        queued, self._queued = [call for call in self._queued if not call.is_done], []
        if of_leaders:
            self._queued = [call for call in queued if call.is_any_replicas]
            queued = [call for call in queued if not call.is_any_replicas]
        return queued

    def take_ready(self, applied_slot: int) -> list[Call]:
        """The confirmed reads whose read point is applied."""
        if not self._confirmed:
            return []
        ready = [each for each in self._confirmed if each.slot <= applied_slot]
        self._confirmed = [each for each in self._confirmed if each.slot > applied_slot]
        for slot, asked in ready:
            if asked.at > self._fresh_at or self._fresh_slot > applied_slot:
                self._fresh_slot, self._fresh_at = slot, asked.at
        return [call for each in ready for call in each.asked.calls]

    def staleness(self, applied_slot: int, now: float) -> float:
        """Seconds by which the state after `applied_slot` may lag behind what was acknowledged anywhere; infinite where
        nobody can tell. A state that a snapshot put back counts only once it has come to the read point again."""
        return now - self.as_of(applied_slot)

    def as_of(self, applied_slot: int) -> float:
        """By when all that was acknowledged is in the state after `applied_slot`; `-inf` where nobody can tell."""
        return self._fresh_at if self._fresh_slot <= applied_slot else -inf

    def expire(self, now: float) -> None:
        """Answer the reads that have waited long enough, and forget all that have their answer."""
        self._queued = _unexpired(self._queued, now)
        for asked in (*self._asked.values(), *(each.asked for each in self._confirmed)):
            asked.calls[:] = _unexpired(asked.calls, now)
        self._confirmed = [each for each in self._confirmed if each.asked.calls]


def _unexpired(calls: list[Call], now: float) -> list[Call]:
    for call in calls:
        call.expire(now)
    return [call for call in calls if not call.is_done]


class ReadIndex:
    """Has read points confirmed for the `pending` reads of one group on this node."""

    def __init__(self, replica: Replica, first_nonce: int, send: Callable[[ReplicaId, ReadPointMessage], None]) -> None:
        """`first_nonce`: drawn at random, below 2**62 (rule 2). `send`: to another replica, at once."""
        self.pending = PendingReads(first_nonce)
        self._replica = replica
        self._send = send
        self._asking = Asking(2 * replica.config.heartbeat_s)
        self._askers = Askers()
        self._asked_at: dict[ReplicaId, float] = {}
        self._decided: tuple[ReplicaId, ReadPoint] | None = None

    def readers(self, now: float) -> Sequence[ReplicaId]:
        """The other replicas that serve reads."""
        return [replica for replica, at in self._asked_at.items() if now < at + READS_S]

    @property
    def deadline(self) -> float:
        """When `ask_for_read_point` has something to do."""
        return self._asking.deadline

    def ask_for_read_point(self, now: float, *, lost: bool) -> list[Call]:
        """Once a turn: on behalf of the reads that wait, by a round of its own where this replica leads, else from the
        leader. Gives up the reads that somebody else has to answer; where the state is `lost`, all of them."""
        replica, leader, pending = self._replica, self._replica.leader, self.pending
        if (given_up := self._asking.give_up(leader, now)) is not None:
            pending.ask_again(given_up)
        if replica.leads:
            if pending.queued or self._askers:
                number = pending.ask(now)
                self._askers.asked(number)
                replica.read(number, now)
            return []
        self._askers.clear()
        if not pending.queued:
            return []
        elsewhere = pending.take_queued(of_leaders=leader is not None and not lost)
        self.ask_leader(now)
        return elsewhere

    def ask_leader(self, now: float) -> bool:
        """Ask another replica that leads, where reads wait and nothing is under way. False where a turn is to see to
        the reads."""
        leader = self._replica.leader
        if leader is None or self._replica.leads:
            return False
        if self.pending.queued and not self._asking.under_way:
            nonce = self.pending.ask(now)
            self._asking.begin(nonce, leader, now)
            self._send(leader, AskReadPoint(self._replica.ballot, nonce))
        return True

    def hear(self, sender: ReplicaId, message: ReadPointMessage, now: float) -> bool:
        """Another replica asks for a read point, or answers; whether that is done with, without a turn."""
        if message.ballot.epoch != self._replica.epoch:
            return True
        if isinstance(message, AskReadPoint):
            self._asked_at[sender] = now
            lead = self._replica.leadership
            point = None if lead is None else lead.point_for(message.ballot)
            if point is None:
                self._askers.add(sender, message)
                return False
            self._send(sender, ReadPoint(message.ballot, message.nonce, point, decided=True))
        elif self._asking.answered(message.nonce):
            self.pending.confirmed(message.nonce, message.slot)
            if message.decided and message.slot > self._replica.decided_through:
                self._decided = sender, message
                return False
        return True

    def pass_on_decided(self, now: float) -> None:
        """Tell the replica what an answer has called decided, now that it has the entries which came before that."""
        if self._decided is not None:
            (sender, point), self._decided = self._decided, None
            self._replica.hear_decided(sender, point.ballot, point.slot, now)

    def take_confirmed(self, ready: Ready) -> None:
        """What the replica's own rounds have confirmed."""
        for number, slot in ready.confirmed:
            self.pending.confirmed(number, slot)
            for replica, message in self._askers.confirmed(number, slot, self._replica.ballot):
                self._send(replica, message)
        ready.confirmed.clear()

    def may_answer(self, call: Call, revision: int, applied_slot: int, now: float) -> bool:
        """Whether a read that any replica may answer can be answered from the state as it is, so far applied."""
        request = call.request
        if max(request.revision, request.min_revision) > revision:
            return False  # this replica may be behind, or nobody may have come so far yet: a read point tells
        strength: int = request.strength
        return strength == SERIALIZABLE or self._is_within(request.max_staleness_ms, applied_slot, now)

    def _is_within(self, staleness_ms: int, applied_slot: int, now: float) -> bool:
        return self.pending.staleness(applied_slot, now) * 1000 <= staleness_ms
