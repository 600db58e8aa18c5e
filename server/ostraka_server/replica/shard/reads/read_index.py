"""ReadIndex (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4): linearizable reads without the log.

A *read index* is a slot. A replica that has applied it has the effect of every write that was acknowledged before the
index was requested. A leader confirms the index with a round of heartbeats (`paxos/reads.py`). A follower requests it
from the leader, which can often respond immediately.

Rule 1. A read uses only an index that was requested after the read arrived. A response therefore also serves the
reads of earlier requests, and never those of later ones.
Rule 2. A nonce is used once. Nonces count up from a random number, so that a response to an earlier run of the process
is never accepted. A request that times out is repeated with a new nonce, and responses to the old one are ignored.
Rule 3. The leader confirms a request with a round that starts after the request arrived, unless the leader and the
requester alone form a quorum.
Rule 4. On a fast network, one request or round is in flight, and the reads that arrive meanwhile share the next one.
Between sites, that would add half a round trip to the average read, so they start a fraction of a round trip apart.

Each request or round has a *number*, by which its reads are grouped. A follower sends that number as the nonce.
"""

from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.base.values import Ballot, ReplicaId
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.replica.calls.phases import Phase
from ostraka_server.replica.shard.agenda import Duty
from ostraka_server.replica.shard.reads.leader_contact import extend_wait
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.paxos import Replica

TIMEOUT_SHARE = 0.4
"""The first timeout of a read index request, as a share of the election timeout. It is at least two heartbeats.

A request takes up to two round trips, and the manual advises an election timeout of six.
"""

BACKOFF_DOUBLINGS = 4
"""The timeout of a read index request doubles after each consecutive timeout, up to this many times."""

OVERLAP_ROUND_TRIP_S_MIN = 0.005
"""Below this round trip, requests do not overlap, because larger batches gain more than the shorter wait.

The round trip is that of the idle link, so that load cannot make the batches smaller.
"""

REQUESTS_PER_ROUND_TRIP = 8
"""The number of overlapping requests that start within one round trip."""

IN_FLIGHT_MAX = 4 * REQUESTS_PER_ROUND_TRIP
"""The limit on the requests that pile up while the other replica is silent.

With five voters, a follower's request takes two round trips. The limit is twice what is then in flight.
"""

READER_S = 1.0
"""A follower counts as serving reads for this long after it has requested a read index."""

WATCHED_INTERVAL_S = 1.0
"""The interval at which a replica that serves watches or serializable reads requests a read index."""

WATCHER_S = 2.5 * WATCHED_INTERVAL_S
"""A follower counts as serving watches for this long after a request with `is_watched`."""

# The two results of `ReadIndex._next_request_at` that are not times.
_IMMEDIATELY = -inf
_AFTER_RESPONSE = inf

# The results of `ReadIndex.request_from_leader` and `ReadIndex.receive`, which say whether the work is complete.
_HANDLED = True
_NEEDS_STEP = False


@dataclass(slots=True)
class ReadIndexRequest:
    """A follower's request for the current read index."""

    ballot: Ballot
    nonce: int
    is_watched: bool = False
    """Whether the follower needs to learn of each decision immediately, for watches or for serializable reads."""


@dataclass(slots=True)
class ReadIndexResponse:
    """The leader's response to the read index request with the same ballot and nonce."""

    ballot: Ballot
    nonce: int
    slot: int
    decided: bool = False
    """Whether `ballot` is the leader's own. The follower may then treat what it accepted under that ballot as decided
    through `slot`, without waiting for a heartbeat. A leader of another ballot may have decided other entries."""


ReadIndexMessage = ReadIndexRequest | ReadIndexResponse


class _SentRequest(NamedTuple):
    nonce: int
    leader: ReplicaId
    deadline: float


class OutgoingRequests:
    """The read index requests that a follower has in flight, and their timeout."""

    def __init__(self, timeout_s: float) -> None:
        self.in_flight = deque[_SentRequest]()
        """The requests that wait for a response, the oldest first."""
        self._timeout_s = timeout_s
        self._timeouts = 0
        """How often the requests have been abandoned since the last response. It determines the backoff."""

    @property
    def deadline(self) -> float:
        """The time at which the oldest request times out."""
        return self.in_flight[0].deadline if self.in_flight else inf

    def start(self, nonce: int, leader: ReplicaId, now: float) -> None:
        """Record that a request is being sent to `leader`."""
        timeout_s = self._timeout_s * 2 ** min(self._timeouts, BACKOFF_DOUBLINGS)
        # The driver's timer knows only the oldest request, so no later one may expire first when a backoff ends.
        previous_deadline = self.in_flight[-1].deadline if self.in_flight else now
        self.in_flight.append(_SentRequest(nonce, leader, max(now + timeout_s, previous_deadline)))

    def abandon(self, leader: ReplicaId | None, now: float) -> list[int]:
        """Abandon all requests and return their nonces if the oldest has timed out or went to another leader."""
        if not self.in_flight:
            return []
        oldest = self.in_flight[0]
        if oldest.leader == leader and now < oldest.deadline:
            return []

        nonces = [request.nonce for request in self.in_flight]
        self.in_flight.clear()
        self._timeouts += 1
        return nonces

    def complete(self, nonce: int) -> list[int]:
        """End the request with this nonce and all earlier ones, and return their nonces. Other nonces end nothing."""
        nonces = []
        for request in self.in_flight:
            nonces.append(request.nonce)
            if request.nonce == nonce:
                break
        else:  # The request was abandoned, or an earlier run of the process has sent it.
            return []

        for _ in nonces:
            self.in_flight.popleft()
        self._timeouts = 0
        return nonces


class IncomingRequests:
    """The followers' read index requests that a leader must confirm with a round of heartbeats.

    Only a follower's latest request waits for a round, because the response also confirms its earlier ones.
    """

    def __init__(self) -> None:
        self._waiting: dict[ReplicaId, ReadIndexRequest] = {}
        self._confirming: dict[int, dict[ReplicaId, ReadIndexRequest]] = {}
        """The requests whose round of heartbeats is in flight, by the number of that round."""

    def __bool__(self) -> bool:
        """Return whether a follower's read index request is waiting for a round of heartbeats to start."""
        return bool(self._waiting)

    def add(self, replica: ReplicaId, request: ReadIndexRequest) -> None:
        """Queue a follower's read index request for the next round of heartbeats."""
        self._waiting[replica] = request

    def assign(self, number: int) -> None:
        """Assign the followers' waiting read index requests to the leader's heartbeat round `number`."""
        if self._waiting:
            self._confirming[number] = self._waiting
            self._waiting = {}

    def confirm(self, number: int, slot: int, ballot: Ballot) -> Sequence[tuple[ReplicaId, ReadIndexResponse]]:
        """Return the responses to the followers that waited for the heartbeat round `number`.

        `ballot` is the leader's.
        """
        return [
            (replica, ReadIndexResponse(request.ballot, request.nonce, slot, decided=request.ballot == ballot))
            for replica, request in self._confirming.pop(number, {}).items()
        ]

    def clear(self) -> None:
        """Drop all read index requests. The followers repeat them at the next leader."""
        self._waiting.clear()
        self._confirming.clear()


class _Confirmed(NamedTuple):
    slot: int
    requested_at: float


class PendingReads:
    """The reads that wait for a read index to be confirmed and applied. Each has the number of its request.

    A read stays in `_calls` throughout. Its state follows from its number:

        queued      The number is `_next_number`, until `start_request` uses it.
        requested   The number is in `_requested_at`, until `confirm` or `fail` is called for it.
        confirmed   The number is in `_confirmed`, until `take_ready` finds that its index has been applied.
    """

    def __init__(
        self,
        clock: Clock,
        first_number: int = 1,
        on_queued: Callable[[], None] = lambda: None,
        extend: Callable[[Call], float] | None = None,
        shard: int = 0,
    ) -> None:
        self._on_queued = on_queued
        self._calls = DeadlineQueue[int](
            clock, lambda call: call.expire_wait(clock.now(), shard), phase=Phase.CONSENSUS, extend=extend
        )
        self._next_number = first_number
        self._requested_at: dict[int, float] = {}
        """The start time of each unconfirmed request, by its number."""
        self._confirmed: dict[int, _Confirmed] = {}
        """The read indexes that are confirmed but not applied yet, by the number of their request."""
        self._number_for_watches: int | None = None
        """The number of the last request that `add_watches` has asked for, or None if there was none."""
        self._fresh = _Confirmed(0, -inf)
        """The most recently requested read index that has been applied."""

    def __len__(self) -> int:
        return len(self._calls)

    @property
    def has_queued(self) -> bool:
        """Whether reads or watches are waiting for the next read index request."""
        # The numbers ascend in the order of the queue.
        return self._next_number in (self._calls.newest(), self._number_for_watches)

    def add_watches(self) -> None:
        """Make the next read index request due even without a read, so that `as_of` advances."""
        self._number_for_watches = self._next_number
        self._on_queued()

    def is_for_watches(self, number: int) -> bool:
        """Return whether `add_watches` has asked for the read index request with this number."""
        return number == self._number_for_watches

    def add(self, call: Call) -> None:
        """Queue a read for the next read index request."""
        # A request that is already in flight may miss a write that was acknowledged before this read arrived.
        # This node may be the only one that is partitioned, which limits the wait (`leader_contact.py`).
        self._calls.add(call, self._next_number, call.waits_until)
        self._on_queued()

    def start_request(self, now: float) -> int:
        """Return the number of a read index request that is sent now. It covers the queued reads, if there are any."""
        number = self._next_number
        self._next_number += 1
        self._requested_at[number] = now
        return number

    def confirm(self, number: int, slot: int) -> None:
        """Record the read index that was confirmed for the request with this number."""
        if len(self._confirmed) > len(self._calls):  # Some read index has no read left.
            self._drop_unneeded_indexes()
        self._confirmed[number] = _Confirmed(slot, self._requested_at.pop(number))

    def _drop_unneeded_indexes(self) -> None:
        """Forget the read indexes whose reads have all timed out. They accumulate while no entry can be applied."""
        needed = {number for _, number in self._calls.items()}
        self._confirmed = {number: confirmed for number, confirmed in self._confirmed.items() if number in needed}

    def fail(self, number: int) -> list[Call]:
        """Remove and return the reads whose read index request will not be confirmed."""
        del self._requested_at[number]
        return self._take((number,))

    def take_queued(self, *, only_for_leader: bool = False) -> list[Call]:
        """Remove and return the reads without a read index request, or only those that a follower cannot serve."""
        return self._take((self._next_number,), only_for_leader=only_for_leader)

    def take_all(self) -> list[Call]:
        """Remove and return all reads."""
        return self._calls.take()

    def take_ready(self, applied_slot: int) -> list[Call]:
        """Remove and return the reads whose read index has been confirmed and applied."""
        if not self._confirmed:
            return []

        ready = []
        for number, confirmed in list(self._confirmed.items()):
            if confirmed.slot <= applied_slot:
                ready.append(number)
                del self._confirmed[number]
                # `_fresh` is also outdated if a snapshot has moved the state back before its slot.
                if confirmed.requested_at > self._fresh.requested_at or self._fresh.slot > applied_slot:
                    self._fresh = confirmed
        return self._take(ready) if ready else []

    def as_of(self, applied_slot: int) -> float:
        """Return a time before which every acknowledged write is in the state at `applied_slot`, or `-inf`.

        That is when this replica requested the most recent read index that it has applied, so staleness is measured on
        one clock. A heartbeat would not do, because it may have been delayed, and its sender deposed since.
        If a snapshot has moved the state backwards, the time is unknown until the state reaches the read index again.
        """
        return self._fresh.requested_at if self._fresh.slot <= applied_slot else -inf

    def _take(self, numbers: Container[int], *, only_for_leader: bool = False) -> list[Call]:
        calls = [call for call, number in self._calls.items() if number in numbers]
        if only_for_leader:
            calls = [call for call in calls if not call.spec.any_replica]
        for call in calls:
            self._calls.remove(call)
        return calls


class ReadIndex:
    """Obtains read indexes for the `pending` reads of one replica and, on a leader, for its followers."""

    def __init__(
        self,
        shard: int,
        replica: Replica,
        first_nonce: int,
        send: Callable[[ReplicaId, ReadIndexMessage], None],
        clock: Clock,
        round_trip_to: Callable[[ReplicaId], float | None],
    ) -> None:
        """Create the component that obtains read indexes for the linearizable reads of one replica.

        `first_nonce` must be random and below 2**62 so that no nonce is reused after a restart. `send` sends a message
        to another replica of the group, and `round_trip_to` returns the round trip to one, if it is known.
        """
        self.duty = Duty("read index", self._has_work, lambda: self.deadline)
        """Announced while `step` has work."""
        self.pending = PendingReads(clock, first_nonce, self.duty.announce, partial(extend_wait, replica), shard)
        self._replica = replica
        self._send = send
        self._round_trip_to = round_trip_to
        self._last_request_at = -inf
        self._interval_s: float | None = None
        """The time from the latest request to an overlapping one: inf if they do not overlap, None until computed."""
        config = replica.config
        self._outgoing = OutgoingRequests(max(2 * config.heartbeat_s, TIMEOUT_SHARE * config.election_timeout_s))
        self._incoming = IncomingRequests()
        self._reader_until: dict[ReplicaId, float] = {}
        """The time until which each follower counts as serving reads or watches."""
        self.watched_until = -inf
        """The time until which some follower counts as serving watches."""
        self._announced_until = -inf
        """The time until which serializable reads need not ask the leader again to announce its decisions."""
        self._unreported_decision: tuple[ReplicaId, ReadIndexResponse] | None = None
        """The leader and its response that reports a newly decided slot, until `report_decided` passes it on."""

    def _has_work(self) -> bool:
        return bool(self._outgoing.in_flight) or self.has_queued

    @property
    def has_queued(self) -> bool:
        """Whether reads or followers are waiting for the next request or round to start."""
        return self.pending.has_queued or bool(self._incoming)

    def is_reader(self, follower: ReplicaId, now: float) -> bool:
        """Return whether a follower is serving reads or watches."""
        return now < self._reader_until.get(follower, -inf)

    def has_readers(self, now: float) -> bool:
        """Return whether any follower is serving reads or watches."""
        return now < max(self._reader_until.values(), default=-inf)

    @property
    def deadline(self) -> float:
        """The time at which `step` must repeat a read index request, or start an overlapping one."""
        if not self.has_queued:
            return self._outgoing.deadline
        next_at = self._next_request_at()
        if next_at == _IMMEDIATELY:
            # No timer is needed: the group has been woken to start the request, or it waits for a leader.
            return inf
        return min(next_at, self._outgoing.deadline)

    @property
    def timeout_at(self) -> float:
        """The time at which the oldest request of a follower times out."""
        return self._outgoing.deadline

    def _next_request_at(self) -> float:
        """Return the earliest time for the next request or round, `_IMMEDIATELY` or `_AFTER_RESPONSE`.

        This caches the interval between overlapping requests until the next request starts.
        """
        leadership = self._replica.leadership
        in_flight = len(self._outgoing.in_flight) if leadership is None else leadership.reads.in_flight
        if not in_flight:
            return _IMMEDIATELY

        # Waiting for the response makes larger batches, but between sites it would add half a round trip to a read.
        if self._interval_s is None:
            round_trip_s = self._round_trip_s()
            is_distant = round_trip_s >= OVERLAP_ROUND_TRIP_S_MIN
            self._interval_s = round_trip_s / REQUESTS_PER_ROUND_TRIP if is_distant else inf
        if in_flight >= IN_FLIGHT_MAX or self._interval_s == inf:
            return _AFTER_RESPONSE
        return self._last_request_at + self._interval_s

    def _round_trip_s(self) -> float:
        """Return the round trip to the leader, or on a leader to its nearest quorum. It is 0 if it is unknown."""
        if not self._replica.leads:
            return self._round_trip_to(self._outgoing.in_flight[-1].leader) or 0.0
        others = self._replica.others
        known = sorted(seconds for seconds in map(self._round_trip_to, others) if seconds is not None)
        others_needed = (len(others) + 1) // 2  # Together with the leader, they form a majority.
        return max(known[:others_needed], default=0.0)

    def _start_request(self, now: float) -> int:
        self._last_request_at = now
        self._interval_s = None
        return self.pending.start_request(now)

    def step(self, now: float, *, has_state: bool) -> list[Call]:
        """Start obtaining a read index for the queued reads. Return the reads that another replica must serve.

        Those are all queued reads if no leader is known, or if the replica is a learner or has no state.
        """
        replica = self._replica
        leader = replica.leader
        pending = self.pending

        # A nonce is never used twice, so the reads of an abandoned request join the next one.
        for abandoned in self._outgoing.abandon(leader, now):
            for call in pending.fail(abandoned):
                pending.add(call)

        if replica.leads:
            if self.has_queued and now >= self._next_request_at():
                number = self._start_request(now)
                self._incoming.assign(number)
                replica.read(number, now)
            return []

        self._incoming.clear()
        if not pending.has_queued:
            return []
        if leader is not None and has_state and replica.is_voter:
            elsewhere = pending.take_queued(only_for_leader=True)  # This follower serves the other reads itself.
        else:
            elsewhere = pending.take_queued()
        self.request_from_leader(now)
        return elsewhere

    def request_from_leader(self, now: float) -> bool:
        """Request a read index for the queued reads, unless it is too early after the requests in flight.

        Return `_NEEDS_STEP` if no other replica is known to lead or a timer must be set, and otherwise `_HANDLED`.
        """
        leader = self._replica.leader
        if leader is None or self._replica.leads:
            return _NEEDS_STEP
        next_at = self._next_request_at()
        if now < next_at:
            # A response makes the group call this again. For any other time, a step has to set a timer.
            return _HANDLED if next_at == _AFTER_RESPONSE else _NEEDS_STEP

        if self.pending.has_queued:
            nonce = self._start_request(now)
            self._outgoing.start(nonce, leader, now)
            self._send(leader, ReadIndexRequest(self._replica.ballot, nonce, self.pending.is_for_watches(nonce)))
        return _HANDLED

    def receive(self, sender: ReplicaId, message: ReadIndexMessage, now: float) -> bool:
        """Handle a message from another replica. Return `_HANDLED`, or `_NEEDS_STEP` if a step must finish the work."""
        if message.ballot.epoch != self._replica.epoch:
            return _HANDLED  # The message is dropped.

        if isinstance(message, ReadIndexRequest):
            # The sender's reads wait for entries, so for a while its Accepts must not be deferred.
            if message.is_watched:
                self.watched_until = now + WATCHER_S
                self._reader_until[sender] = self.watched_until
            elif self._reader_until.get(sender, -inf) < now + READER_S:
                self._reader_until[sender] = now + READER_S

            leadership = self._replica.leadership
            slot = None if leadership is None else leadership.read_index_for(sender, message.ballot)
            if slot is None:
                self._incoming.add(sender, message)
                self.duty.announce()
                return _NEEDS_STEP  # The step starts a round of heartbeats.
            self._send(sender, ReadIndexResponse(message.ballot, message.nonce, slot, decided=True))
        else:
            # The reads of earlier requests also arrived before this one was sent, so its index serves them too.
            nonces = self._outgoing.complete(message.nonce)
            for nonce in nonces:
                self.pending.confirm(nonce, message.slot)
            if nonces and message.decided and message.slot > self._replica.decided_through:
                # The follower must learn of this decision now, to read a write that has just been acknowledged.
                self._unreported_decision = sender, message
                return _NEEDS_STEP
        return _HANDLED

    def report_decided(self, now: float) -> None:
        """Pass the decided slot of the last response to the replica, after it has processed the preceding Accepts."""
        if self._unreported_decision is not None:
            sender, response = self._unreported_decision
            self._unreported_decision = None
            self._replica.receive_decided(sender, response.ballot, response.slot, now)

    def on_confirmed(self, confirmed: list[tuple[int, int]]) -> None:
        """Record the read indexes that the leader's heartbeat rounds have confirmed, and respond to the followers.

        `confirmed` has pairs of a round's number and its read index. It is emptied, so that no pair is used twice.
        """
        for number, slot in confirmed:
            self.pending.confirm(number, slot)
            for replica, message in self._incoming.confirm(number, slot, self._replica.ballot):
                self._send(replica, message)
        confirmed.clear()

    def note_stale_read(self, call: Call, now: float) -> bool:
        """Record a read that needs no read index. Return whether to request one on behalf of the next such reads.

        Like the request for watches, that makes the leader announce its decisions, instead of leaving them to the next
        heartbeat. Only a serializable read of the latest data gains from that.
        """
        if now < self._announced_until or self._replica.leads:
            return False
        request = call.read_options
        reads_only_revision = isinstance(request, RangeRequest) and request.count_only and request.without_count
        if request.strength != SERIALIZABLE or request.revision or request.at_unix_ms or reads_only_revision:
            return False
        self._announced_until = now + WATCHED_INTERVAL_S
        return True

    def is_recent_enough(self, call: Call, machine: Machine, now: float) -> bool:
        """Return whether a serializable or bounded read can be served from the machine without a read index."""
        request = call.read_options
        revision = request.ahead[-1].through if request.ahead else request.revision
        if max(revision, request.min_revision) > machine.revision:
            return False  # Only a read index shows whether this replica is behind or the revision does not exist yet.
        staleness_ms = (now - self.pending.as_of(machine.applied_slot)) * 1000
        return request.strength == SERIALIZABLE or staleness_ms <= request.max_staleness_ms
