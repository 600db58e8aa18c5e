"""What a leader does under its ballot: propose, count votes, send again, beat, confirm reads, hand over.

Rule 1: one payload per slot (P3): slots are handed out once, in order, starting above the decided prefix.
Rule 2: an entry is chosen once a quorum, each counted once, has it durable under this ballot.
Rule 3: nothing is served before the barrier, the first entry of this ballot's own, is decided.
Rule 4: entries that a follower did not accept within a heartbeat are sent to it again, in pieces of `resend_bytes` and
one at a time. The next piece leaves as soon as this one is accepted.
Rule 5: a slow follower is not sent more than it takes. Where it accepts a piece later than within a heartbeat, the next
one waits for the leader's next heartbeat; a piece without an answer is repeated after ever longer waits.
Rule 6: only an answer to the latest heartbeat brings the next one forward. Else duplicates would multiply.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from ostraka_server.paxos.acceptor import Acceptor
from ostraka_server.paxos.config import PaxosConfig
from ostraka_server.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck, Message, Send, TakeOver
from ostraka_server.paxos.reads import ReadRounds
from ostraka_server.paxos.ready import Ready
from ostraka_server.values import NO_OP, Ballot, Entry, ReplicaId

COMPETE_EVERY = 10
"""After so many entries, the next heartbeat lets all followers compete again for being the quickest."""
BEATS_KEPT = 64
"""Of so many heartbeats a leader knows when they left."""


@dataclass(slots=True)
class Pending:
    """A proposal that is not known chosen."""

    entry: Entry
    sent_at: float
    accepted_by: set[ReplicaId] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Piece:
    """Entries that were sent again to a follower, for the `times`-th time in a row without an answer."""

    slots: frozenset[int]
    sent_at: float
    times: int


@dataclass(slots=True)
class LeadershipTransfer:
    """A hand-over of leadership under way; proposals are refused until it succeeds or `deadline` passes."""

    target: ReplicaId
    deadline: float
    asked: bool = False


class Leadership:
    """Lives from the quorum of promises until the leader steps down; never revived.

    What it wants sent and made durable goes into the `Ready` that it is given.
    """

    def __init__(
        self,
        ballot: Ballot,
        others: tuple[ReplicaId, ...],
        quorum: int,
        config: PaxosConfig,
        acceptor: Acceptor,
        now: float,
    ) -> None:
        self.ballot = ballot
        self.barrier = 0
        """Its slot, once it is proposed."""
        self.pending: dict[int, Pending] = {}
        """By slot and in their order, since slots are handed out in order."""
        self.pending_bytes = 0
        self.next_slot = acceptor.decided_through + 1
        self.nonce = 0
        """The last one used."""
        self.heartbeat_at = now
        self.heard = dict.fromkeys(others, now)
        self.reads = ReadRounds(quorum - 1)
        self.transfer: LeadershipTransfer | None = None
        self.spare: Collection[ReplicaId] = ()
        """Followers without whom the latest entry was chosen."""
        self._compete_from = self.next_slot
        self._others = others
        self._quorum = quorum
        self._config = config
        self._acceptor = acceptor
        self._beats: deque[tuple[int, float]] = deque(maxlen=BEATS_KEPT)
        self._acks: dict[ReplicaId, tuple[HeartbeatAck, float]] = {}
        """The latest of each follower, and when it came."""
        self._successor: ReplicaId | None = None
        self._successors_tried: set[ReplicaId] = set()
        self._unsent: list[Entry] = []
        self._sent_again: dict[ReplicaId, Piece] = {}

    def begin(self, adopted: Iterable[tuple[int, bytes]], now: float, ready: Ready) -> None:
        """Propose what may have been chosen before, slot by slot, and the barrier above it."""
        for slot, payload in adopted:
            proposed = self.propose(payload, now, ready)
            assert proposed == slot, "slots are handed out in order"
        self.barrier = self.propose(NO_OP, now, ready)
        self._compete_from = self.next_slot
        self.beat(now, ready)

    @property
    def decided_through(self) -> int:
        """Every slot up to it is known decided."""
        return self._acceptor.decided_through

    @property
    def serving(self) -> bool:
        """Whether the barrier is decided: reads may be confirmed."""
        return 0 < self.barrier <= self._acceptor.decided_through

    # Proposals

    @property
    def has_room(self) -> bool:
        """Whether clients may propose: not before the barrier, during a hand-over, or with a full window."""
        if not self.serving or self.transfer is not None:
            return False
        config = self._config
        return not self.pending or (
            len(self.pending) < config.window_entries and self.pending_bytes < config.window_bytes
        )

    def propose(self, payload: bytes, now: float, ready: Ready) -> int:
        """Propose a payload for the next slot, which is returned."""
        entry = Entry(self.next_slot, self.ballot, payload)
        self.next_slot += 1
        self.pending[entry.slot] = Pending(entry, now)
        self.pending_bytes += len(payload)
        self._unsent.append(entry)
        self._acceptor.accept_own(entry, ready)
        return entry.slot

    def flush(self, ready: Ready) -> None:
        """End a turn: one Accept for all its proposals, and a round for the reads that wait for one."""
        if self._unsent:
            self._send_proposals(ready)
        if self.reads.wants_round and self.serving:
            self._begin_round(ready)
        if self._successor is not None:
            ready.at_once.append(Send(self._successor, TakeOver(self.ballot)))
            self._successor = None

    def _send_proposals(self, ready: Ready) -> None:
        """The leader's own vote waits for its sync."""
        entries, self._unsent = tuple(self._unsent), []
        self._broadcast(Accept(self.ballot, entries, self.decided_through), ready)
        own = Accepted(self.ballot, tuple([entry.slot for entry in entries]))
        ready.after_sync.append(Send(self.ballot.replica, own))

    def accepted(self, replica: ReplicaId, slots: Collection[int], now: float, ready: Ready) -> None:
        """Count durable accepts under this ballot; decide what a quorum has. Slots already chosen are passed over."""
        if replica != self.ballot.replica:
            self.heard[replica] = now
        for slot in slots:
            pending = self.pending.get(slot)
            if pending is not None:
                pending.accepted_by.add(replica)
        self._decide_chosen(ready)
        piece = self._sent_again.get(replica)
        if piece is not None and piece.slots.issubset(slots):
            del self._sent_again[replica]
            if piece.times == 1 and now - piece.sent_at <= self._config.heartbeat_s:
                self._send_piece(replica, now, ready)

    def _decide_chosen(self, ready: Ready) -> None:
        """The gapless chosen prefix is decided, and leaves the window."""
        through = before = self._acceptor.decided_through
        while (pending := self.pending.get(through + 1)) and len(pending.accepted_by) >= self._quorum:
            del self.pending[through + 1]
            self.pending_bytes -= len(pending.entry.payload)
            through += 1
            if through >= self._compete_from:
                self.spare = self.heard.keys() - pending.accepted_by
        if through > before:
            known = self._acceptor.believe(self.ballot, through, ready)
            assert known, "a leader knows what it proposed"

    # Time

    def hears_quorum(self, now: float) -> bool:
        """Whether a quorum, the leader included, was heard within an election timeout."""
        since = now - self._config.election_timeout_s
        return 1 + sum(heard >= since for heard in self.heard.values()) >= self._quorum

    def tick(self, now: float, ready: Ready) -> None:
        """Do what time demands."""
        if self.transfer is not None and now >= self.transfer.deadline:
            self.transfer = None
        if now >= self.heartbeat_at:
            self._send_again(now, ready)
            self.beat(now, ready)

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to do but to be heard."""
        has_work = self.pending or self._unsent or self.transfer or self._successor is not None
        return self.serving and self.reads.are_over and not has_work

    def pulse(self, now: float, again_at: float) -> Sequence[Send]:
        """Heartbeats that are due, where that is all there is to do; the next ones are due then."""
        if now < self.heartbeat_at or not self.is_idle or not self.hears_quorum(now):
            return ()
        beat = self._heartbeat(now, again_at)
        return [Send(other, beat) for other in self._others]

    def hear_answer(self, sender: ReplicaId, ack: HeartbeatAck, now: float) -> bool:
        """Whether nobody waits for this answer to a heartbeat but for hearing it; else `acknowledged` has to take
        it."""
        if ack.ballot != self.ballot or not self.is_idle or sender not in self.heard:
            return False
        self.heard[sender], self._acks[sender] = now, (ack, now)
        return True

    def beat(self, now: float, ready: Ready) -> None:
        """Be heard by everyone."""
        self._broadcast(self._heartbeat(now, now + self._config.heartbeat_s), ready)

    def _heartbeat(self, now: float, again_at: float) -> Heartbeat:
        self.heartbeat_at = again_at
        if self.next_slot >= self._compete_from + COMPETE_EVERY:
            self.spare, self._compete_from = (), self.next_slot
        self._beats.append((self._next_nonce(), now))
        return Heartbeat(self.ballot, self.nonce, self.decided_through)

    def is_prompt(self, follower: ReplicaId, now: float) -> bool:
        """Whether it is heard, and answered its latest heartbeat within half an election timeout."""
        if follower not in self._acks:
            return False
        (ack, at), timeout_s = self._acks[follower], self._config.election_timeout_s
        sent_at = next((sent_at for nonce, sent_at in self._beats if nonce >= ack.nonce), at)
        return now - at < timeout_s and at - sent_at < timeout_s / 2

    # Sending again

    def _send_again(self, now: float, ready: Ready) -> None:
        """With each heartbeat: to followers that are heard, unless a piece is under way that may yet be answered."""
        config = self._config
        for other in self._others:
            piece = self._sent_again.get(other)
            if self.heard[other] < now - 2 * config.heartbeat_s:
                self._sent_again.pop(other, None)
            elif piece is None:
                self._send_piece(other, now, ready)
            elif now >= piece.sent_at + min(piece.times * config.heartbeat_s, config.election_timeout_s):
                self._send_piece(other, now, ready, piece.times + 1)

    def _send_piece(self, to: ReplicaId, now: float, ready: Ready, times: int = 1) -> None:
        """Send once more what `to` did not accept within a heartbeat, as far as it fits a piece."""
        entries = self._unanswered(to, now - self._config.heartbeat_s)
        if entries:
            self._sent_again[to] = Piece(frozenset(entry.slot for entry in entries), now, times)
            ready.at_once.append(Send(to, Accept(self.ballot, entries, self.decided_through)))
        else:
            self._sent_again.pop(to, None)

    def _unanswered(self, replica: ReplicaId, since: float) -> tuple[Entry, ...]:
        """The first entries that were sent before `since` and are not accepted by this replica."""
        entries: list[Entry] = []
        room = self._config.resend_bytes
        for pending in self.pending.values():
            if replica in pending.accepted_by or pending.sent_at > since:
                continue
            room -= len(pending.entry.payload)
            if entries and room < 0:
                break
            entries.append(pending.entry)
        return tuple(entries)

    # Reads

    def point_for(self, ballot: Ballot) -> int | None:
        """The read point for a replica that has promised `ballot` and now asks; None where a round has to confirm it
        (rule 5 of `reads.py`)."""
        return self.decided_through if self.serving and self._quorum == 2 and ballot == self.ballot else None

    def _begin_round(self, ready: Ready) -> None:
        nonce = self._next_nonce()
        self.reads.begin(nonce, self.decided_through)
        self._broadcast(Heartbeat(self.ballot, nonce, self.decided_through), ready)
        self._confirm_reads(ready)

    def _confirm_reads(self, ready: Ready) -> None:
        confirmed = self.reads.confirmed()
        if confirmed is not None:
            assert confirmed.read_point >= self.barrier, "a read point before the barrier"
            ready.confirmed.extend((read, confirmed.read_point) for read in confirmed.reads)

    def acknowledged(self, replica: ReplicaId, ack: HeartbeatAck, now: float, ready: Ready) -> None:
        """Another replica answered a heartbeat of this ballot."""
        self.heard[replica], self._acks[replica] = now, (ack, now)
        self.reads.answered(replica, ack.nonce)
        self._confirm_reads(ready)
        transfer = self.transfer
        if transfer is not None and transfer.target == replica and not self.pending:
            self._hand_over(transfer, ack, now, ready)

    # Hand-over

    def begin_transfer(self, target: ReplicaId, now: float, ready: Ready) -> bool:
        """Begin to hand leadership to `target`. False where this cannot begin."""
        if not self.serving or self.transfer is not None or target not in self._others:
            return False
        self.transfer = LeadershipTransfer(target, now + self._config.election_timeout_s)
        self.beat(now, ready)
        return True

    def give_way(self) -> None:
        """Have a follower run for leadership, without waiting until it has everything: for a leader that is too slow
        for a hand-over. It is the most advanced, then the quickest, of those that were not asked in vain. This one goes
        on leading until the other's ballot ends that. The message leaves with the next turn or heartbeat."""
        if self._successors_tried >= self._acks.keys():
            self._successors_tried.clear()
        ranked = [(ack.decided_through, ack.nonce, -at, other) for other, (ack, at) in self._acks.items()]
        if untried := [each for each in ranked if each[-1] not in self._successors_tried]:
            self._successor = max(untried)[-1]
            self._successors_tried.add(self._successor)

    def _hand_over(self, transfer: LeadershipTransfer, ack: HeartbeatAck, now: float, ready: Ready) -> None:
        """The target has everything: let it run. If it knows less, tell it how far things are decided."""
        if ack.decided_through == self.decided_through and not transfer.asked:
            transfer.asked = True
            ready.at_once.append(Send(transfer.target, TakeOver(self.ballot)))
        elif ack.decided_through < self.decided_through and ack.nonce == self.nonce:  # rule 6
            self.heartbeat_at = now

    # Output

    def _next_nonce(self) -> int:
        """One that this ballot has never used."""
        self.nonce += 1
        return self.nonce

    def _broadcast(self, message: Message, ready: Ready) -> None:
        ready.at_once.extend([Send(other, message) for other in self._others])
