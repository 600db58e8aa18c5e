"""The calls of one replica, from `submit` to their replies.

A call usually takes one of these paths:

    write   The proposer queues it, a step proposes it, and `on_applied` replies when its entry has been applied.
    read    It waits in `ReadIndex` until its index has been applied. `serve_reads` then passes it to `read_locally`.

On the way, it may be held in three places:

    waits        It is blocked, for example by a lock or a transaction. `intercept_*` returns True if it takes the call.
    _postponed   It is a read, and the state is in the middle of an entry that takes several steps.
    _local       It is a read that takes several steps itself, which `step_scans` advances.
"""

from collections.abc import Iterable, Sequence

from ostraka.v1.common_pb2 import BOUNDED
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.values import Entry
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.replica.calls.responses import ReplyBuilder, needs_other_shards
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.replica.shard.agenda import Agenda, Duty
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.replica.shard.checkpoint.holds import Holds
from ostraka_server.replica.shard.parts import GroupHost, SharedParts
from ostraka_server.replica.shard.proposals import Proposer
from ostraka_server.replica.shard.reads.local_reads import LocalReads
from ostraka_server.replica.shard.reads.read_index import ReadIndex
from ostraka_server.replica.shard.request_sample import RequestSample
from ostraka_server.replica.shard.status import GroupStats
from ostraka_server.replica.shard.waits.waits import Waits
from ostraka_server.replica.shard.watches.replay import Replay
from ostraka_server.replica.shard.watches.watches import Watches
from ostraka_server.rules.commands.results import Result
from ostraka_server.rules.commands.table import CHANGES, HOLD, RESERVE
from ostraka_server.rules.machine.restore import CLOSED
from ostraka_server.rules.paxos import Replica


class GroupCalls:
    """Passes each call to the component in which it must wait, and replies to it or returns it to the gateway."""

    def __init__(
        self,
        *,
        shard: int,
        replica: Replica,
        applier: Applier,
        proposer: Proposer,
        read_index: ReadIndex,
        replies: ReplyBuilder,
        stats: GroupStats,
        host: GroupHost,
        shared: SharedParts,
    ) -> None:
        clock = shared.clock
        self._shard = shard
        self._replica = replica
        self._applier = applier
        self._proposer = proposer
        self._read_index = read_index
        self._replies = replies
        self._stats = stats
        self._host = host
        self._clock = clock

        self.holds = Holds(clock)
        self.requests = RequestSample()
        """The keys of some recent requests. The splitter collects them while the shard is busy."""
        self.waits = Waits(replica, applier, proposer, shared.reserved_memory, replies, clock, host.reroute, host.wake)
        self._local = LocalReads(
            replies,
            read_index.pending,
            replica,
            clock,
            step_rows=shared.step_rows,
            intercept_read=self.waits.intercept_read,
            stats=stats,
            sample=self.requests,
        )
        self.watches = Watches(
            replica, applier, read_index.pending, replies, shared.change_buffers, clock, self._request_index_for_watches
        )
        self._postponed = DeadlineQueue[None](clock)  # The reads that wait for a large delete.
        self._is_restoring = applier.machine.restore.is_closed

        self.slow_reads = Duty("slow reads", lambda: bool(self._local or self._postponed))
        self.agenda = Agenda(
            proposer.duty, proposer.stranded, read_index.duty, self.waits.expiry, self.waits.blocked, self.slow_reads
        )

    @property
    def serves_reads(self) -> bool:
        """Whether the replica may serve clients' reads. A learner does not, because it may lag without a bound."""
        return self._applier.has_state and self._replica.is_voter

    @property
    def pending_reads(self) -> int:
        """The number of reads that wait for a read index, for a large delete or for the next step of their scan."""
        return len(self._read_index.pending) + len(self._postponed) + len(self._local)

    # New calls

    def submit(self, call: Call) -> None:
        """Accept a write, or a read that may need a read index."""
        if call.is_unconfirmed and self._serves_unconfirmed_reads():
            return self.read_locally(call)
        if call.spec is CHANGES:
            if self.serves_reads and self.watches.can_serve(call):
                return self.read_locally(call)
        elif self.waits.intercept_new(call):
            return None
        if not call.is_read:
            return self._proposer.add(call, self.waits.delay_s(call))
        self._read_index.pending.add(call)
        # A follower sends its request immediately, because an iteration would only delay it.
        may_request = self._applier.has_state and call.spec.any_replica
        if not (may_request and self._read_index.request_from_leader(self._clock.now())):
            self._host.wake()

    def _serves_unconfirmed_reads(self) -> bool:
        """Return whether the state has every acknowledged write, unless another leader has replaced this one.

        A closed shard rejects reads, and the caller could not validate such an error.
        """
        return self._applier.has_state and self._replica.has_applied_barrier and not self._is_restoring

    def can_read_locally(self, call: Call) -> bool:
        """Return whether the current state is recent enough for a read that allows stale data."""
        return self._read_index.is_recent_enough(call, self._applier.machine, self._clock.now())

    def read_stale(self, call: Call) -> None:
        """Serve a read that `can_read_locally` allows, and keep the state current for the next one."""
        if self._read_index.note_stale_read(call, self._clock.now()):
            self._request_index_for_watches()
        self.read_locally(call)

    # Serving reads

    def read_locally(self, call: Call) -> None:
        """Serve a read from the current state, however old it is. The read is rerouted if the store is damaged."""
        if self._applier.is_within_entry:
            self.slow_reads.announce()
            return self._postponed.add(call, None)
        machine = self._applier.machine
        if machine.key_range.check(call.spec, call.request) is not None:
            return self._host.reroute(call)  # The shard was split after the call had been routed.
        if machine.restore.is_closed and not call.spec.while_closed:
            return call.respond(errors.rejected(CLOSED))
        if call.spec is CHANGES:
            return self._serve_changes(call)
        if call.spec is HOLD and (rejection := self.holds.update(call.parsed.hold, machine.revision)) is not None:
            return call.respond(rejection)
        if self.waits.intercept_read(call):
            return None
        self._stats.reads += 1
        try:
            if call.spec is RESERVE:
                call.respond(self.waits.reservations.reply_to(call))
            elif not self._local.read(call, machine):
                self._on_scan_queued()
        except DamagedStore as damage:
            self._applier.report_damage(damage)
            self._host.reroute(call)

    def _serve_changes(self, call: Call) -> None:
        if not self.watches.serve(call):
            self._local.add(Replay(call, self.watches, self._replies, self._stats))
            self._on_scan_queued()

    def _on_scan_queued(self) -> None:
        self.slow_reads.announce()
        self._host.wake()

    def _request_index_for_watches(self) -> None:
        """Obtain a read index on behalf of the watches that this replica serves."""
        if self.serves_reads:
            self._read_index.pending.add_watches()
            if not self._read_index.request_from_leader(self._clock.now()):
                self._host.wake()

    def serve_reads(self) -> None:
        """Serve the reads that have nothing left to wait for."""
        machine = self._applier.machine
        if not self._applier.has_state or machine.is_applying:
            return
        if self.slow_reads.is_announced:
            self._resume_postponed()
        if self.waits.blocked.is_announced:
            self.resume_unblocked()

        reads = self._read_index.pending.take_ready(machine.applied_slot)
        if reads and machine.is_cold:
            machine.prefetch(call.command for call in reads)
        for call in reads:
            self._read_or_reroute(call)

    def _resume_postponed(self) -> None:
        for call in self._postponed.take():
            is_bounded = call.is_local_read and call.read_options.strength == BOUNDED
            if is_bounded and not self.can_read_locally(call):  # The state has become too old meanwhile.
                self.submit(call)
            else:
                self._read_or_reroute(call)

    def resume_unblocked(self) -> None:
        """Continue the calls that are no longer blocked."""
        for call in self.waits.take_unblocked():
            if call.is_read:
                self._read_or_reroute(call)
            else:
                self._proposer.add(call)

    def _read_or_reroute(self, call: Call) -> None:
        if not self._applier.has_state:  # An earlier read may just have found the store to be damaged.
            self._host.reroute(call)
        elif not call.is_done:
            self.read_locally(call)

    @property
    def can_step_scans(self) -> bool:
        """Whether a range read that takes several steps can continue now."""
        return bool(self._local) and not self._applier.is_within_entry

    def step_scans(self) -> bool:
        """Advance the range reads that take several steps. Return whether any of them is unfinished."""
        if not (self.slow_reads.is_announced and self.can_step_scans):
            return False
        if self._applier.has_state:
            try:
                self._local.step(self._applier.machine)
            except DamagedStore as damage:
                self._applier.report_damage(damage)
        if not self._applier.has_state:
            self.reroute(self._local.take_all())
        return bool(self._local)

    # Applied entries

    def on_applied(self, entry: Entry, results: Sequence[Result]) -> None:
        """Reply to the writes of an entry that has been applied, and continue the calls that have waited for it."""
        if self._applier.machine.restore.is_closed != self._is_restoring:
            self._on_restore()
        self.watches.on_applied()  # This comes first, because the calls below may serve a request for changes.

        # The writes that this replica has proposed for the slot are either carried by the entry, or have lost the slot.
        carried, lost = self._proposer.writes.settle(entry)
        if lost:
            self._stats.proposal_failures += 1
            self.reroute(lost)
        if carried:
            if self.requests.interval:
                self.requests.add_writes(carried)
            self._reply_to_writes(carried, results)
        if self._replica.leadership is not None and self._followers_wait_for(entry, carried):
            self._announce_decided()
        self.waits.on_applied(carried, results)

    def _followers_wait_for(self, entry: Entry, carried: Sequence[Call]) -> bool:
        """Return whether watches or reads on followers should learn of a decision before the next heartbeat."""
        now = self._clock.now()
        if now < self._read_index.watched_until and (lead := self._replica.leadership) and not lead.pending:
            return entry.slot == self._replica.decided_through  # No other decision follows soon.
        return bool(carried and self._read_index.has_readers(now) and self.waits.unblocks_reads(carried))

    def _reply_to_writes(self, calls: Sequence[Call], results: Sequence[Result]) -> None:
        machine = self._applier.machine
        ballot_round = self._replica.ballot.round
        for call, result in zip(calls, results, strict=True):
            if call.is_done:
                continue
            if needs_other_shards(call, result):
                self._host.reroute(call)
            elif not self.waits.intercept_applied(call, result):
                call.respond(self._replies.to_write(call, result, machine, ballot_round))

    def _on_restore(self) -> None:
        """Make the reads that have begun start again, because a restore has closed or opened the shard."""
        self._is_restoring = self._applier.machine.restore.is_closed
        self.watches.reset()
        self.reroute(self._local.take_all())
        self.agenda.announce_all()
        self._host.wake()  # The next step stops or starts the clock for leases.

    def on_split(self) -> None:
        """Route the calls again whose keys may now belong to the child shard."""
        self.waits.on_split()
        self.reroute(self._local.take_all())
        self._announce_decided()  # The child shard needs the followers for its first election.

    def _announce_decided(self) -> None:
        """Send the decided prefix to the followers now, instead of with the next heartbeat."""
        self._replica.announce_decided(self._clock.now())
        self._host.wake()

    # A new or lost state

    def on_verified(self) -> None:
        """Continue with the machine that the verification of the store has loaded."""
        self._is_restoring = self._applier.machine.restore.is_closed
        self.watches.reset()
        self.agenda.announce_all()

    def on_installed(self, *, has_other_keys: bool) -> None:
        """Continue with a machine that has skipped entries. With `has_other_keys`, one of them was a split."""
        machine = self._applier.machine
        self.agenda.announce_all()
        if machine.restore.is_closed != self._is_restoring:
            self._on_restore()

        if has_other_keys:
            self.reroute(self._local.take_all())
        for call in self._proposer.writes.forget(machine.applied_slot):
            call.respond(errors.outcome_unknown(self._shard))
        self.serve_reads()

    def reroute_postponed(self) -> None:
        """Return the reads that wait for the end of an entry to the gateway, because the state is lost."""
        self.reroute(self._postponed.take())

    def release(self, unknown: Reply) -> None:
        """Reroute all calls that have had no effect, and reply to the proposed writes with `unknown`."""
        self.watches.reset()
        self.waits.close()
        self.reroute([*self._proposer.writes.take_queued(), *self._read_index.pending.take_all()])
        self.reroute([*self._postponed.take(), *self._local.take_all()])
        for call in self._proposer.writes.forget():
            call.respond(unknown)

    def reroute(self, calls: Iterable[Call]) -> None:
        """Return calls that have had no effect to the gateway."""
        for call in calls:
            self._host.reroute(call)
