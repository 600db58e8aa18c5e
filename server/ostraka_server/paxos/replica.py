"""One replica of one group. Nothing here awaits, reads a clock, or draws a random number of its own.

Every call changes state and adds to one `Ready`; the driver takes it and obeys: persist, sync, send, apply.

A replica always accepts and follows; it may run for leadership (`_campaign`) and lead (`leadership`). Handlers ignore
what does not concern them, and count why; then they change state and emit. What is checked here is whom a message
concerns and what it does to the roles; the rules of each role are in the part that keeps its state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from ostraka_server.paxos.acceptor import AHEAD_ENTRIES_MAX, Acceptor, Durable
from ostraka_server.paxos.adoption import adopt, open_slots
from ostraka_server.paxos.campaign import Campaign, Phase
from ostraka_server.paxos.catchup import CatchUp
from ostraka_server.paxos.config import PaxosConfig
from ostraka_server.paxos.leadership import Leadership
from ostraka_server.paxos.messages import (
    Accept,
    Accepted,
    Decided,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    Message,
    Nack,
    Prepare,
    PrePrepare,
    PrePromise,
    Promise,
    Send,
    TakeOver,
)
from ostraka_server.paxos.quorum import majority
from ostraka_server.paxos.ready import Ready, ServeDecided
from ostraka_server.values import Ballot, ReplicaId

if TYPE_CHECKING:
    from random import Random

ROUND_MAX = 1 << 62
"""Rounds rise by one an election: a message far beyond is nonsense, and must not carry the group there."""


class Replica:
    """One member of one group in one epoch. `now` is in seconds and never falls from call to call."""

    def __init__(
        self,
        *,
        replica: ReplicaId,
        epoch: int,
        members: Iterable[ReplicaId],
        config: PaxosConfig,
        random: Random,
        durable: Durable,
        now: float,
    ) -> None:
        self.id = replica
        self.epoch = epoch
        self.members = frozenset(members)
        assert replica in self.members, "only a member of the epoch takes part"
        self.others = tuple(sorted(self.members - {replica}))
        self.quorum = majority(len(self.members))
        self.config = config
        self.ignored: Counter[str] = Counter()
        self.elections = 0
        self.may_lead = True
        """False where the state that it would have to serve is lost, until a snapshot is installed."""
        self._random = random
        self._acceptor = Acceptor(durable)
        self._catchup = CatchUp(config.heartbeat_s, config.election_timeout_s)
        self._campaign: Campaign | None = None
        self.leadership: Leadership | None = None
        """What it does as leader, while it leads."""
        self._leader: ReplicaId | None = None
        self._leader_heard_at = float("-inf")
        self._highest_round = durable.promised.round
        self._ready = Ready()
        self._restart_election_timer(now)

    # What others may know

    @property
    def leads(self) -> bool:
        """Whether a quorum has promised this replica's ballot, as far as it knows."""
        return self.leadership is not None

    @property
    def serving(self) -> bool:
        """Whether it leads and its barrier is decided: it may confirm reads."""
        return self.leadership is not None and self.leadership.serving

    @property
    def leader(self) -> ReplicaId | None:
        """The leader of the highest ballot heard from, if it is still believed to lead."""
        return self._leader

    @property
    def role(self) -> str:
        """leader, candidate or follower."""
        return "leader" if self.leads else "candidate" if self._campaign else "follower"

    @property
    def ballot(self) -> Ballot:
        """The highest ballot promised."""
        return self._acceptor.promised

    @property
    def decided_through(self) -> int:
        """Every slot up to it is known decided."""
        return self._acceptor.decided_through

    @property
    def highest_slot(self) -> int:
        """Nothing above it was ever accepted here, be it an entry that the disk has lost since."""
        return max((self.decided_through, *self._acceptor.accepted, *self._acceptor.faulty))

    @property
    def has_room(self) -> bool:
        """Whether `propose` would take a payload now."""
        return self.leadership is not None and self.leadership.has_room

    @property
    def deadline(self) -> float:
        """When `tick` has something to do."""
        own = self.leadership.heartbeat_at if self.leadership else self._election_at
        return min(own, self._catchup.deadline)

    # Input

    def step(self, sender: ReplicaId, message: Message, now: float) -> None:
        """Take a message from a replica (or from itself, released after a sync)."""
        if sender not in self.members:
            return self._ignore("unlisted sender")
        if message.ballot.epoch != self.epoch:
            return self._ignore("other epoch")
        if message.ballot.round > ROUND_MAX:
            return self._ignore("absurd round")
        if sender == self.id and not isinstance(message, Prepare | Promise | Accepted):
            return self._ignore("not a message to oneself")
        self._note_round(message.ballot)
        _HANDLERS[type(message)](self, sender, message, now)

    def tick(self, now: float) -> None:
        """Do what time demands. Harmless when called early."""
        lead = self.leadership
        if lead is None:
            if now >= self._election_at:
                self._ask(now)
        elif lead.hears_quorum(now):
            lead.tick(now, self._ready)
        else:
            self._step_down(now)
        if (source := self._catchup.due(now)) is not None:
            self._at_once(source, Fetch(self.ballot, self.decided_through + 1))

    def pulse(self, now: float, again_at: float) -> Sequence[Send]:
        """As `Leadership.pulse`; `Ready` does without these heartbeats."""
        return self.leadership.pulse(now, again_at) if self.leadership else ()

    def hear_pulse(self, sender: ReplicaId, beat: Heartbeat, now: float) -> HeartbeatAck | None:
        """The answer to a heartbeat that tells nothing new; None where it has to be taken by `step`."""
        known = (self._leader, self.ballot, self._acceptor.promised_durably, self.decided_through)
        if self._campaign is not None or known != (sender, beat.ballot, beat.ballot, beat.decided_through):
            return None
        self._leader_heard_at = now
        self._election_at = now + self._election_timeout_s
        return HeartbeatAck(beat.ballot, beat.nonce, beat.decided_through)

    def hear_answer(self, sender: ReplicaId, ack: HeartbeatAck, now: float) -> bool:
        """Whether an answer to a heartbeat tells only that the sender lives; else it has to be taken by `step`."""
        return self.leadership is not None and self.leadership.hear_answer(sender, ack, now)

    def hear_decided(self, leader: ReplicaId, ballot: Ballot, through: int, now: float) -> None:
        """A leader tells beside its heartbeats how far things are decided under its ballot."""
        if (leader, ballot) == (self._leader, self.ballot):
            self._believe(leader, ballot, through, now)

    def propose(self, payload: bytes, now: float) -> int | None:
        """Propose a payload; its slot, or None where `has_room` is false."""
        lead = self.leadership
        return lead.propose(payload, now, self._ready) if lead is not None and lead.has_room else None

    def read(self, read: int, now: float) -> None:
        """Ask for a confirmed read point; answered in `Ready.confirmed` or `Ready.failed_reads` under this number."""
        if self.leadership is None:
            self._ready.failed_reads.append(read)
        else:
            self.leadership.reads.add(read)

    def transfer(self, target: ReplicaId, now: float) -> bool:
        """Begin to hand leadership to `target`; proposals wait meanwhile. False where this cannot begin."""
        return self.leadership is not None and self.leadership.begin_transfer(target, now, self._ready)

    def tell(self, now: float) -> None:
        """While leading: have the others know at once how far things are decided."""
        if self.leadership is not None:
            self.leadership.beat(now, self._ready)

    def stand(self, now: float) -> None:
        """Where no leader is known, ask now whether a quorum would follow: a new group need not wait for a timeout."""
        if self._leader is None and (self._campaign is None or self._campaign.phase is Phase.ASKING):
            self._ask(now)

    def resign(self, now: float) -> None:
        """Neither lead nor run until `may_lead` is set again: the state that it would have to serve is lost."""
        self.may_lead = False
        self._campaign = None
        if self.leadership is not None:
            self._step_down(now)

    def install(self, through: int, now: float) -> None:
        """A snapshot of the state through slot `through` was durably installed: go on behind it. Ignored while
        leading, and where it is not ahead: what is known decided here is final."""
        if self.leads or through <= self.decided_through:
            return self._ignore("a snapshot that is not ahead")
        self._acceptor.install(through)
        self._catch_up(now)

    # Output

    def synced(self, promise: Ballot) -> None:
        """The driver's word that a Ready's promise is durable."""
        self._acceptor.promised_durably = max(promise, self._acceptor.promised_durably)

    def has_output(self) -> bool:
        """Whether anything has gathered for `ready`."""
        return bool(self._ready)

    def take_at_once(self) -> list[Send]:
        """Of what has gathered, what may leave before anything is synced. The rest stays for `ready`."""
        sends, self._ready.at_once = self._ready.at_once, []
        return sends

    def ready(self) -> Ready:
        """Take what has gathered since the last call."""
        if self.leadership is not None:
            self.leadership.flush(self._ready)
        ready, self._ready = self._ready, Ready()
        return ready

    def _at_once(self, to: ReplicaId, message: Message) -> None:
        self._ready.at_once.append(Send(to, message))

    def _after_sync(self, to: ReplicaId, message: Message) -> None:
        self._ready.after_sync.append(Send(to, message))

    def _ignore(self, reason: str) -> None:
        self.ignored[reason] += 1

    # Following: accept, acknowledge, believe what is decided, fetch and serve

    def _on_accept(self, sender: ReplicaId, message: Accept, now: float) -> None:
        if self._refuse(sender, message.ballot):
            return
        self._hear_leader(sender, message.ballot, now)
        if self._acceptor.contradicts(message.ballot, message.entries):
            return self._ignore("entries that no leader proposes")
        accepted = self._acceptor.accept(message.ballot, message.entries, self._ready)
        if accepted:
            self._after_sync(sender, Accepted(message.ballot, tuple(accepted)))
        self._believe(sender, message.ballot, message.decided_through, now)

    def _on_heartbeat(self, sender: ReplicaId, message: Heartbeat, now: float) -> None:
        if self._refuse(sender, message.ballot):
            return
        self._hear_leader(sender, message.ballot, now)
        self._believe(sender, message.ballot, message.decided_through, now)
        ack = HeartbeatAck(message.ballot, message.nonce, self.decided_through)
        if self._acceptor.promised_durably == message.ballot:
            self._at_once(sender, ack)  # it claims the promise alone: entries on their way to a slow disk are no matter
        else:
            self._after_sync(sender, ack)

    def _hear_leader(self, leader: ReplicaId, ballot: Ballot, now: float) -> None:
        assert leader != self.id, "a leader does not follow itself"
        self._follow(ballot, now)
        self._campaign = None
        self._leader = leader
        self._leader_heard_at = now
        self._election_at = now + self._election_timeout_s

    def _believe(self, leader: ReplicaId, ballot: Ballot, through: int, now: float) -> None:
        if not self._acceptor.believe(ballot, through, self._ready):
            self._catchup.behind(leader, through, now)
        self._catchup.reached(self.decided_through)

    def _on_fetch(self, sender: ReplicaId, message: Fetch, now: float) -> None:
        if not 1 <= message.first <= self.decided_through:
            return self._ignore("fetch of what is not known decided")
        self._ready.serve.append(ServeDecided(sender, message.ballot, message.first, self.decided_through))

    def _on_decided(self, sender: ReplicaId, message: Decided, now: float) -> None:
        if self.leads:
            # Its followers take "decided through" as said of what they accepted under its ballot. Entries that another
            # leader decided meanwhile would pass for its own: it must step down, not learn.
            return self._ignore("a leader learns from nobody")
        slots = [entry.slot for entry in message.entries]
        if not slots or message.first > self.decided_through + 1:
            return self._ignore("decided entries of no use")
        if slots != list(range(message.first, message.first + len(slots))) or slots[-1] > message.decided_through:
            return self._ignore("decided entries with a gap")
        if any(entry.ballot.epoch > self.epoch or entry.ballot.round > ROUND_MAX for entry in message.entries):
            return self._ignore("decided entries of an absurd ballot")
        if not self._catchup.answered(sender, now):
            return self._ignore("decided entries not asked for")
        highest = max(entry.ballot for entry in message.entries)
        if highest > self.ballot:  # learned is accepted: what was promised below it is overtaken
            self._note_round(highest)
            self._follow(highest, now)
        self._acceptor.learn(message.entries, self._ready)
        self._catchup.behind(sender, message.decided_through, now)
        self._catch_up(now)

    def _catch_up(self, now: float) -> None:
        """The decided prefix has grown by what others know: a candidate that waits for that looks again."""
        self._catchup.reached(self.decided_through)
        if (campaign := self._campaign) is not None and campaign.phase is Phase.RECOVERING:
            self._restart_election_timer(now)
            self._recover(campaign, now)

    # Electing: ask, prepare, gather promises, recover what may have been chosen

    def _ask(self, now: float) -> None:
        """Nobody was heard for too long: would a quorum promise a higher ballot?"""
        self._leader = None
        self._restart_election_timer(now)
        if not self.may_lead:
            return
        ballot = Ballot(self.epoch, self._highest_round + 1, self.id)
        self._campaign = Campaign(ballot, self.quorum)
        for other in self.others:
            self._at_once(other, PrePrepare(ballot, self.decided_through))
        if self._campaign.granted(self.id):
            self._prepare(now)

    def _on_pre_prepare(self, sender: ReplicaId, message: PrePrepare, now: float) -> None:
        hears_leader = self.leads or now - self._leader_heard_at < self.config.election_timeout_s
        lag = self.decided_through - message.decided_through
        granted = message.ballot > self.ballot and not hears_leader and lag <= self.config.election_lag_entries
        self._at_once(sender, PrePromise(message.ballot, granted, self.ballot, self.decided_through))

    def _on_pre_promise(self, sender: ReplicaId, message: PrePromise, now: float) -> None:
        campaign = self._campaign
        self._note_round(message.promised)
        if message.decided_through > self.decided_through and not self.leads:
            self._catchup.behind(sender, message.decided_through, now)
        if campaign is None or campaign.phase is not Phase.ASKING or message.ballot != campaign.ballot:
            return self._ignore("late pre-promise")
        if message.granted and campaign.granted(sender):
            self._prepare(now)

    def _prepare(self, now: float) -> None:
        """A quorum would: promise the ballot here, and once that is durable ask for promises."""
        self.elections += 1
        ballot = Ballot(self.epoch, self._highest_round + 1, self.id)
        self._highest_round = ballot.round
        self._campaign = Campaign(ballot, self.quorum, Phase.PREPARING)
        self._leader = None
        self._restart_election_timer(now)
        self._acceptor.promise(ballot, self._ready)
        for member in (self.id, *self.others):
            self._after_sync(member, Prepare(ballot, self.decided_through + 1))

    def _on_prepare(self, sender: ReplicaId, message: Prepare, now: float) -> None:
        if self._refuse(sender, message.ballot):
            return
        self._follow(message.ballot, now)
        if (promise := self._acceptor.report(message.first)) is None:
            return self._ignore("more to report than a promise holds")
        self._after_sync(sender, promise)

    def _on_promise(self, sender: ReplicaId, message: Promise, now: float) -> None:
        campaign = self._campaign
        if campaign is None or campaign.phase is Phase.ASKING or message.ballot != campaign.ballot:
            return self._ignore("late promise")
        # Accepted entries lie close above what is decided; after a restart that forgot how far that was, without gaps.
        slots = [each.slot for each in message.accepted] + [each.slot for each in message.faulty]
        bound = message.decided_through + len(slots) + AHEAD_ENTRIES_MAX
        if any(not message.decided_through < slot <= bound for slot in slots):
            return self._ignore("promise out of bounds")
        if campaign.promised(sender, message):
            campaign.phase = Phase.RECOVERING
            self._recover(campaign, now)

    def _recover(self, campaign: Campaign, now: float) -> None:
        """Lead, unless a promiser knows decided slots that are not known here, which are fetched first; or faulty slots
        leave open what was chosen: further promises may tell, or the election timer ends the attempt."""
        source, through = campaign.most_advanced()
        if self.decided_through < through:
            self._catchup.behind(source, through, now, urgent=True)
        elif open_slots(campaign.promises.values(), self.decided_through + 1, len(self.members), self.quorum):
            self._ignore("a slot is faulty and may have been chosen")
        else:
            self._lead(campaign, now)

    def _lead(self, campaign: Campaign, now: float) -> None:
        self._campaign = None
        self._leader = self.id
        self._catchup.stop()
        lead = Leadership(campaign.ballot, self.others, self.quorum, self.config, self._acceptor, now)
        lead.begin(adopt(campaign.promises.values(), self.decided_through + 1), now, self._ready)
        self.leadership = lead

    def _on_take_over(self, sender: ReplicaId, message: TakeOver, now: float) -> None:
        if sender != self._leader or message.ballot != self.ballot:
            return self._ignore("take-over from a leader of the past")
        if not self.may_lead:
            return self._ignore("take-over by one that may not lead")
        self._prepare(now)

    def _restart_election_timer(self, now: float) -> None:
        self._election_timeout_s = self.config.election_timeout_s * (1 + self._random.random())
        self._election_at = now + self._election_timeout_s

    def _note_round(self, ballot: Ballot) -> None:
        """The next campaign goes above every round that was heard of, unless it is nonsense."""
        if ballot.round <= ROUND_MAX:
            self._highest_round = max(self._highest_round, ballot.round)

    # Leading

    def _on_accepted(self, sender: ReplicaId, message: Accepted, now: float) -> None:
        lead = self.leadership
        if lead is None or message.ballot != lead.ballot:
            return self._ignore("late accepted")
        lead.accepted(sender, message.slots, now, self._ready)

    def _on_heartbeat_ack(self, sender: ReplicaId, message: HeartbeatAck, now: float) -> None:
        lead = self.leadership
        if lead is None or message.ballot != lead.ballot or sender == self.id:
            return self._ignore("late heartbeat ack")
        if message.nonce > lead.nonce:
            return self._ignore("nonce never sent")
        lead.acknowledged(sender, message, now, self._ready)

    # Giving way to higher ballots

    def _refuse(self, sender: ReplicaId, ballot: Ballot) -> bool:
        if ballot.replica != sender:
            self._ignore("ballot of another replica")
        return ballot.replica != sender or self._refuse_lower(sender, ballot)

    def _refuse_lower(self, sender: ReplicaId, ballot: Ballot) -> bool:
        if ballot >= self.ballot:
            return False
        if sender == self.id:
            self._ignore("own ballot overtaken before it was durable")
        else:
            self._at_once(sender, Nack(ballot, self.ballot))
        return True

    def _on_nack(self, sender: ReplicaId, message: Nack, now: float) -> None:
        self._note_round(message.promised)
        lead, campaign = self.leadership, self._campaign
        if lead is not None and message.ballot == lead.ballot < message.promised:
            self._step_down(now)
        elif campaign is not None and message.ballot == campaign.ballot < message.promised:
            self._campaign = None
            self._restart_election_timer(now)
        else:
            self._ignore("late nack")

    def _follow(self, ballot: Ballot, now: float) -> None:
        """Promise `ballot`, and give up what is attempted under a lower one."""
        if self.leadership is not None and self.leadership.ballot < ballot:
            self._step_down(now)
        if self._campaign is not None and self._campaign.ballot < ballot:
            self._campaign = None
        if ballot > self.ballot:
            self._leader = None
            self._restart_election_timer(now)
        self._acceptor.promise(ballot, self._ready)

    def _step_down(self, now: float) -> None:
        assert self.leadership is not None
        self._ready.failed_reads.extend(self.leadership.reads.abandon())
        self.leadership = self._leader = None
        self._restart_election_timer(now)


_HANDLERS: dict[type, Callable[[Replica, ReplicaId, Any, float], None]] = {
    PrePrepare: Replica._on_pre_prepare,
    PrePromise: Replica._on_pre_promise,
    Prepare: Replica._on_prepare,
    Promise: Replica._on_promise,
    Accept: Replica._on_accept,
    Accepted: Replica._on_accepted,
    Nack: Replica._on_nack,
    Heartbeat: Replica._on_heartbeat,
    HeartbeatAck: Replica._on_heartbeat_ack,
    Fetch: Replica._on_fetch,
    Decided: Replica._on_decided,
    TakeOver: Replica._on_take_over,
}
