"""One replica with its machine on this node: what the driver turns, and what the gateway hands calls to.

The replica decides, the applier executes (`applier.py`), this module carries calls between them. It never awaits: the
driver does the I/O that `turn` asks for and comes back with `finish`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import inf

from ostraka.clock import WallClock
from ostraka.v1.common_pb2 import CLAIMED
from ostraka_server.calls import errors
from ostraka_server.calls.call import LEASING_READS, Call
from ostraka_server.calls.responses import ReplyBuilder, needs_other_shards
from ostraka_server.disk.store import DamagedStore
from ostraka_server.machine import Machine, Rejected, Result
from ostraka_server.paxos import Ready, Replica
from ostraka_server.paxos.messages import Message, Send
from ostraka_server.shard.applier import Applier, GroupStats
from ostraka_server.shard.group_host import GroupHost
from ostraka_server.shard.inbox import INBOX_FULL, Inbox
from ostraka_server.shard.own_entries import OwnEntries
from ostraka_server.shard.proposals import ENTRY_BYTES_MAX, Proposals, ended_by
from ostraka_server.shard.reads.local_reads import LocalReads
from ostraka_server.shard.reads.read_index import ReadIndex, ReadPointMessage
from ostraka_server.shard.unflushed import ALONE, Unflushed
from ostraka_server.shard.waits.claim_waits import ClaimWaits
from ostraka_server.shard.waits.lease_duties import LeaseDuties
from ostraka_server.values import Entry, ReplicaId


class Group:
    """Single-threaded: everything happens on the loop."""

    def __init__(
        self,
        *,
        group: int,
        shard: int,
        replica: Replica,
        members: dict[ReplicaId, str],
        machine: Machine,
        answers: ReplyBuilder,
        host: GroupHost,
        now: Callable[[], float],
        first_nonce: int,
        wall: WallClock,
        unflushed_max: int,
        unflushed: Unflushed = ALONE,
        step_rows: int,
        base: int = 0,
    ) -> None:
        """`now` reads the node's clock, in seconds. `first_nonce`: see `ReadIndex`; `step_rows`: see `LocalReads`;
        `unflushed_max`, `unflushed` and `base`: see `Applier`."""
        self.id = group
        self.shard = shard
        self.replica = replica
        self.members = members
        self.stats = GroupStats()
        self.listeners: list[Callable[[], None]] = []
        """Called when the leader known here, or whether it serves, changed."""
        self._host = host
        self._answers = answers
        self._now = now
        self._wall = wall
        self.applier = Applier(
            group,
            machine,
            decided_through=replica.decided_through,
            base=base,
            unflushed_max=unflushed_max,
            unflushed=unflushed,
            stats=self.stats,
            on_applied=self._settle,
            on_progress=self._answer_reads,
            on_lost=host.store_lost,
            on_split=self._has_split,
            wake=host.wake,
        )
        self._proposals = Proposals(
            replica.id, lambda call: ended_by(call, self.machine), min(ENTRY_BYTES_MAX, replica.config.window_bytes)
        )
        self._reads = ReadIndex(replica, first_nonce, host.send)
        self.readers = self._reads.readers
        self._claimed = ClaimWaits()
        self._local = LocalReads(answers, self._reads.pending, replica, now, step_rows, self._claimed, self.stats)
        self.own = OwnEntries(replica, self.applier, self._proposals, now, wall, host.wake)
        """What its leader proposes of its own accord."""
        self._leasing = LeaseDuties(answers, replica, self.applier, now, self.own.propose)
        replica.may_lead = not self.lost
        self._inbox = Inbox()
        self._known = (replica.leader, replica.serving)

    @property
    def machine(self) -> Machine:
        """The state that was applied here. Not to be touched while `lost`."""
        return self.applier.machine

    @property
    def lost(self) -> bool:
        """Whether the store is damaged, or behind what the log still holds."""
        return self.applier.lost

    # For the gateway

    @property
    def cluster(self) -> int:
        """The id of the cluster that this group belongs to."""
        return self._answers.cluster

    @property
    def leads(self) -> bool:
        """Whether this replica leads, as far as it knows."""
        return self.replica.leads

    @property
    def leader_node(self) -> str | None:
        """The node of the leader known here."""
        leader = self.replica.leader
        return None if leader is None else self.members[leader]

    def submit(self, call: Call) -> None:
        """Take a call of this group, for the next turn."""
        if call.is_long_poll:
            attended = self.waiting
            if self._leasing.wait(call):  # what is yet to happen needs no read point
                return None if attended else self._host.wake()  # so that its deadline is seen
        if call.is_lazy and not self._claimed:
            self._proposals.add_lazily(call, self._now())
        elif call.is_read:
            self._reads.pending.add(call)
            if call.is_any_replicas and not self.lost and self._reads.ask_leader(self._now()):
                return self._host.mind()  # a turn would only delay the question
        elif not self._claimed.stands_behind(call, self.machine):
            self._proposals.add(call)
        self._host.wake()

    def transfer(self, target: ReplicaId) -> bool:
        """Begin to hand leadership to another replica; False where this cannot begin."""
        begun = self.replica.transfer(target, self._now())
        self._host.wake()
        return begun

    def stand(self) -> None:
        """Run for leadership now, where nobody leads yet."""
        self.replica.stand(self._now())
        self._host.wake()

    def may_answer(self, call: Call) -> bool:
        """Whether a read that any replica may answer can be answered from this one's state as it is."""
        return self._reads.may_answer(call, self.machine.revision, self.machine.applied_slot, self._now())

    def read_locally(self, call: Call) -> None:
        """Answer a read from this replica's own state, however old. One that meets damage goes elsewhere."""
        if call.is_long_poll and not self._leasing.are_on:
            return self._host.reroute(call)
        if call.kind is not None and self.machine.key_range.refuse(call.kind, call.request) is not None:
            return self._host.reroute(call)
        if call.is_long_poll and self._leasing.wait(call):
            return None
        self.stats.reads += 1
        if self._claimed.holds_back(call, self.machine):
            return None
        if call.kind in LEASING_READS:
            return call.respond(self._leasing.answer(call))
        try:
            if not self._local.read(call, self.machine):
                self._host.wake()
        except DamagedStore as damage:
            self.applier.damaged(damage)
            self._host.reroute(call)

    def read_on(self) -> bool:
        """One step of the reads that may need many. Whether there is more to do for them."""
        if not self._local:
            return False
        if not self.lost:
            try:
                self._local.go_on(self.machine)
            except DamagedStore as damage:
                self.applier.damaged(damage)
        if self.lost:
            self._reroute(self._local.give_up())
        return bool(self._local)

    @property
    def queued_writes(self) -> int:
        """Writes that wait to be proposed."""
        return self._proposals.queued

    @property
    def pending_reads(self) -> int:
        """Reads that wait for their read point to be confirmed and applied, or for their next step."""
        return self._reads.pending.calls + len(self._local)

    @property
    def waiting(self) -> bool:
        """Whether calls wait here, whose deadlines may pass."""
        reads = bool(self._reads.pending) or bool(self._local) or self._leasing.waiting
        return reads or bool(self._proposals) or bool(self._claimed)

    def expire(self, now: float) -> None:
        """Answer every call whose deadline has passed."""
        self._proposals.expire(now)
        self._reads.pending.expire(now)
        self._local.expire(now)
        if self._claimed.expire(now):
            self._host.wake()
        if not self.lost:
            self._leasing.expire(now)

    # For the driver

    def receive(self, sender: ReplicaId, message: Message, size: int = 0) -> None:
        """A message for the next turn, that came as so many bytes. Others' are dropped while too many wait: they are
        said again, as a replica's own votes are not."""
        if self._inbox.is_full and sender != self.replica.id:
            self.replica.ignored[INBOX_FULL] += 1
        else:
            self._inbox.put(sender, message, size)

    @property
    def deadline(self) -> float:
        """When a turn has something to do."""
        if self._claimed:
            self._proposals.hurry()
        due = self._proposals.due
        due = due if due < inf and self.replica.has_room and not self.applier.lags else inf
        return min(self.attend_deadline, self._reads.deadline, self._leasing.deadline, due)

    @property
    def attend_deadline(self) -> float:
        """When `attend` has: a deadline that only a turn moves would be due again and again while the log syncs."""
        return self.replica.deadline

    def pulse(self, now: float, again_at: float) -> Sequence[Send]:
        """As `Replica.pulse`: nothing where the group has to be turned."""
        if self.lost or min(self._reads.deadline, self._leasing.deadline) <= now:
            return ()
        return self.replica.pulse(now, again_at)

    def hear(self, sender: ReplicaId, message: ReadPointMessage) -> bool:
        """Another replica asks for a read point, or answers; whether that is done with, without a turn."""
        is_done = self._reads.hear(sender, message, self._now())
        self._answer_reads()
        if self._proposals.due < inf:  # the reader may meet the claims that these writes end
            self._proposals.hurry()
            return False
        return is_done and (not self._reads.pending.queued or self._reads.ask_leader(self._now()))

    def turn(self, now: float) -> Ready:
        """Take in what has arrived, propose what is queued, and say what is to be done."""
        if self.lost:
            self.replica.resign(now)
        self._take_in(now)
        if self.replica.leads:
            if not self.applier.lags:  # as of before this turn: what it decides is applied while proposals are synced
                self._go_on_behind_claims()
                self._leasing.lead(now)
                self._propose(now)
        else:
            if self._leasing.are_on:
                self._reroute(self._leasing.stop())
            if self._proposals or self._claimed:
                self._reroute((*self._proposals.take_queued(), *self._claimed.give_up(of_leaders=True)))
        self._reroute(self._reads.ask_for_read_point(now, lost=self.lost))
        ready = self.replica.ready()
        self.applier.decided_through = self.replica.decided_through
        return ready

    def attend(self, now: float) -> Sequence[Send]:
        """While the log syncs: take in what has arrived; what may be sent at once. All else is for the next turn."""
        self._take_in(now)
        return self.replica.take_at_once()

    @property
    def changed(self) -> bool:
        """Whether there is news for the listeners, which `finish` tells."""
        return (self.replica.leader, self.replica.serving) != self._known

    def advance(self, ready: Ready) -> None:
        """What the Ready asked for is being synced: apply, and answer, what does not wait for that."""
        self._advance(ready, ready.take_durable())

    def finish(self, ready: Ready, *, postpone: bool = False) -> None:
        """What the Ready asked for is durable: apply, and answer, the rest. `postpone`: not before it is asked to."""
        if ready.promise is not None:
            self.replica.synced(ready.promise)
        decided, ready.decided = ready.decided, []
        if postpone:
            self.applier.keep(decided)
        else:
            self._advance(ready, decided)
        for number in ready.failed_reads:
            self._reroute(self._reads.pending.failed(number))
        self._notice_change()

    # For the transfer of snapshots

    @property
    def needs_through(self) -> int:
        """A snapshot helps from this slot on."""
        return self.applier.base if self.lost else self.replica.decided_through + 1

    def install(self, machine: Machine, now: float) -> None:
        """Go on with another machine, whose store holds a snapshot."""
        self.replica.may_lead = True
        if machine.applied_slot > self.replica.decided_through:
            self.replica.install(machine.applied_slot, now)
        self.applier.go_on_with(machine)
        for call in self._proposals.forget(machine.applied_slot):
            call.respond(errors.outcome_unknown(self.shard))
        self._answer_reads()

    # Inside

    def _reroute(self, calls: Iterable[Call]) -> None:
        for call in calls:
            self._host.reroute(call)

    def _advance(self, ready: Ready, durable: Iterable[Entry]) -> None:
        self.applier.apply(durable)
        self._reads.take_confirmed(ready)
        self._answer_reads()

    def _take_in(self, now: float) -> None:
        for sender, message in self._inbox.take_all():
            self.replica.step(sender, message, now)
        self._reads.pass_on_decided(now)
        if now >= self.replica.deadline:
            self.replica.tick(now)

    def _propose(self, now: float) -> None:
        if self._claimed:
            self._proposals.hurry()
        while self._proposals.wants(now) and self.replica.has_room:
            time_ms = self._leasing.tell_time(now)
            batch = self._proposals.next_batch(self.replica.ballot, self._wall.unix_ms(), self.machine.level, time_ms)
            if batch is None:
                return
            slot = self.replica.propose(batch.payload, now)
            assert slot is not None, "it had room"
            self._proposals.proposed(slot, batch)
            self.stats.proposals += 1
            self.stats.entry_commands.observe(len(batch.calls))

    def _settle(self, entry: Entry, results: Sequence[Result]) -> None:
        carried, lost = self._proposals.settle(entry)
        self.stats.proposal_failures += bool(lost)
        self._reroute(lost)
        if carried:
            self._answer_writes(carried, results)
            if self.readers(now := self._now()) and any(call.kind == "resolve" for call in carried):
                self._tell_decided(now)
        self._leasing.notice(carried)

    def _answer_writes(self, calls: Sequence[Call], results: Sequence[Result]) -> None:
        ballot_round = self.replica.ballot.round
        for call, result in zip(calls, results, strict=True):
            if call.is_done:
                continue
            if needs_other_shards(call, result):
                self._host.reroute(call)
            elif not (type(result) is Rejected and result.reason == CLAIMED and self._claimed.add(call, self.machine)):
                call.respond(self._answers.to_write(call, result, self.machine, ballot_round))

    def _has_split(self) -> None:
        self._host.has_split()
        self._reroute((*self._leasing.let_go(self.machine.key_range), *self._local.give_up(), *self._claimed.give_up()))
        self._tell_decided(self._now())  # so that the others have the new shard, too

    def _tell_decided(self, now: float) -> None:
        self.replica.tell(now)
        self._host.wake()

    def _answer_reads(self) -> None:
        if self.lost or not (self._reads.pending or self._claimed):
            return
        self._go_on_behind_claims()
        for call in self._reads.pending.take_ready(self.machine.applied_slot):
            if self.lost:
                self._host.reroute(call)
            elif not call.is_done:
                self.read_locally(call)

    def _go_on_behind_claims(self) -> None:
        for call in self._claimed.take(self.machine):
            if call.is_read:
                self.read_locally(call)
            else:
                self._proposals.add(call)
                self._host.wake()

    def _notice_change(self) -> None:
        if self.changed:
            self.stats.leaders += self.replica.leader not in (None, self._known[0])
            self._known = (self.replica.leader, self.replica.serving)
            for listener in tuple(self.listeners):
                listener()
