"""Read points for any number of groups at rest, by one question: no leader confirms anything, no group takes a turn.

Whatever is decided was accepted by a quorum. So the highest slot that any replica of a quorum has accepted is a read
point (Charapko, Ailijiang, Demirbas: "Linearizable Quorum Reads in Paxos", 2019). It may never be decided, so nobody
waits for it: a group that has not applied it by the time of the answer is read by `read_index.py`.

Rule 1: a quorum is this node, as of when the reads had arrived, and others that are asked after that.
Rule 2: a nonce is used once, as in `read_index.py`; each node's answer counts once.
Rule 3: only leaders of these groups are asked, so no read depends on a node that it would not need anyway. One that
does not answer within `PATIENCE_S` (it may be of a release without this question) is not asked for `SHUNNED_S`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from typing import Final

from ostraka.clock import Clock, Timer
from ostraka_server.shard.group import Group
from ostraka_server.values import Ballot, ReplicaId

PATIENCE_S: Final = 0.05
SHUNNED_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class AskHighest:
    """Up to which slot have you accepted, in each of these groups? It travels as a message of one of them."""

    ballot: Ballot
    nonce: int
    groups: Sequence[int]


@dataclass(frozen=True, slots=True)
class Highest:
    """For the question of this nonce: by group. Left out are those in which the sender has no such replica."""

    ballot: Ballot
    nonce: int
    slots: Mapping[int, int]


QuorumReadMessage = AskHighest | Highest
Told = Callable[[Collection[int]], None]


@dataclass(slots=True)
class _Question:
    points: dict[int, int]
    """By group, the highest slot of all who have answered."""
    awaited: set[ReplicaId]
    tell: Told
    timer: Timer


class QuorumReads:
    """One node's questions, and its answers to those of others."""

    def __init__(
        self,
        groups: Mapping[int, Group],
        send: Callable[[Group, ReplicaId, QuorumReadMessage], None],
        first_nonce: int,
        clock: Clock,
    ) -> None:
        """`groups`: those of this node, by number. `first_nonce`: drawn at random, below 2**62."""
        self._groups = groups
        self._send = send
        self._nonces = count(first_nonce)
        self._clock = clock
        self._questions: dict[int, _Question] = {}
        self._shunned_until: dict[ReplicaId, float] = {}

    def ask(self, numbers: Collection[int], tell: Told) -> Collection[int]:
        """Find out which of these groups have applied all that is decided by now. Gives those for which that is tried;
        if there are any, `tell` is later called, once, with those that have. They are to be read at once then."""
        resting = [group for number in numbers if (group := self._groups.get(number)) and _is_at_rest(group)]
        if not (witnesses := self._witnesses(resting)):
            return ()
        nonce, points = next(self._nonces), {group.id: group.replica.highest_slot for group in resting}
        timer = self._clock.call_at(self._clock.now() + PATIENCE_S, partial(self._give_up, nonce))
        self._questions[nonce] = _Question(points, set(witnesses), tell, timer)
        asked = tuple(points)
        for witness, group in witnesses.items():
            self._send(group, witness, AskHighest(group.replica.ballot, nonce, asked))
        return asked

    def hear(self, group: Group, sender: ReplicaId, message: QuorumReadMessage) -> None:
        """A question of another node, or an answer, that came as a message of this group."""
        if isinstance(message, AskHighest):
            self._answer(group, sender, message)
        elif (question := self._questions.get(message.nonce)) and sender in question.awaited:
            self._take(question, sender, message)

    def _answer(self, group: Group, asker: ReplicaId, question: AskHighest) -> None:
        meant = group.replica.id, question.ballot.epoch
        here = [self._groups[number] for number in question.groups if number in self._groups]
        slots = {each.id: each.replica.highest_slot for each in here if (each.replica.id, each.replica.epoch) == meant}
        self._send(group, asker, Highest(question.ballot, question.nonce, slots))

    def _witnesses(self, groups: Sequence[Group]) -> Mapping[ReplicaId, Group]:
        """Who makes a quorum with this node, each with a group that it leads; nobody where there are not enough."""
        found: dict[ReplicaId, Group] = {}
        now = self._clock.now()
        for group in groups:
            leader = group.replica.leader
            if leader is not None and not group.leads and self._shunned_until.get(leader, -inf) <= now:
                found[leader] = group
                if len(found) == group.replica.quorum - 1:
                    return found
        return {}

    def _take(self, question: _Question, sender: ReplicaId, answer: Highest) -> None:
        question.awaited.remove(sender)
        question.points = {
            number: max(point, answer.slots[number])
            for number, point in question.points.items()
            if number in answer.slots
        }
        if not question.awaited:
            del self._questions[answer.nonce]
            question.timer.cancel()
            question.tell([n for n, point in question.points.items() if _has_applied(self._groups[n], point)])

    def _give_up(self, nonce: int) -> None:
        question = self._questions.pop(nonce)
        self._shunned_until.update(dict.fromkeys(question.awaited, self._clock.now() + SHUNNED_S))
        question.tell(())


def _is_at_rest(group: Group) -> bool:
    return _has_applied(group, group.replica.highest_slot)


def _has_applied(group: Group, slot: int) -> bool:
    return not group.lost and group.machine.applied_slot >= slot
