"""The gateway, where every call enters a node. It admits and validates the call, and finds the shard of its keys.

A call for one shard goes to the shard client. A call that spans shards goes to the transaction coordinator or to
scatter/gather, whose requests to the individual shards pass through the gateway again. A call that cannot be sent yet
is *parked*. The gateway never awaits; replies arrive through the call's callback.

A client's call takes this path, and `_ended` frees its capacity as soon as it has a reply:

    submit -> _locate -> _admit -> _pace -> _dispatch -> the local replica, another node, or scatter/gather

It can take four detours. Each locates the call again, because its shard may have been split meanwhile:

    The node is at its capacity.    _pace -> the pacer's queue -> _start_after_pacing -> _dispatch
    Its `seen_time` is in doubt.    submit -> `SeenTimes` -> _resume -> _pace
    The call cannot be sent yet.    _dispatch -> _park -> _resume -> _pace
    A group has not applied it.     reroute -> _park, or _dispatch if its keys have moved
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from math import inf
from random import Random
from typing import NamedTuple, Protocol

from google.protobuf.message import DecodeError

from ostraka._protocol.priorities import Priority, contains_urgent
from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.transaction_pb2 import Attempt, OutcomeResponse
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.replica.calls import errors, mixed_batches
from ostraka_server.replica.calls.call import NODE, Call, Caller, current_caller
from ostraka_server.replica.calls.change_responses import FEED
from ostraka_server.replica.calls.conditions import should_retry_separately
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.replica.calls.phases import Phase
from ostraka_server.replica.calls.request_levels import has_unknown_fields
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.activity.observer import Observer
from ostraka_server.routing.gateway.admission import Admission, AdmissionLimits, CallCounter, Tally, UrgentCalls
from ostraka_server.routing.gateway.distances import RoundTripTo, network_time_s
from ostraka_server.routing.gateway.feeds.feed import Feeds
from ostraka_server.routing.gateway.pacing import Pacer
from ostraka_server.routing.gateway.routing import SHARDS, SYSTEM_GROUP, Layout, RoutingTable, Shard
from ostraka_server.routing.gateway.seen_times import SeenTimes
from ostraka_server.routing.gateway.shard_client import OnReply, ShardClient
from ostraka_server.rules.commands.prefix_limits import validate
from ostraka_server.rules.commands.spec import CrossShard, Routing
from ostraka_server.rules.commands.table import AGE_LEASES, BATCH, CHANGES, CLOSE, OUTCOME, RANGE, SNAPSHOT
from ostraka_server.rules.commands.validation import Limits
from ostraka_server.wire.replica_pb2 import Request

PARKED_RETRY_S = 0.05
"""The interval at which parked calls are routed again if their shard has a known leader or relay.

They are also routed again whenever the shard's descriptor changes.
"""

LAYOUT_LAG_S = 1.0
"""How long a call that names an unknown shard waits for it. A client may learn of a split before this node does."""

SEVERAL_SHARDS = -1
"""Admission control counts all calls that span shards under this number."""

Target = int | Sequence[Shard] | Reply
"""Where a call goes: to one group, to scatter/gather over these shards, or back to its caller with this error."""


class CallLimits(AdmissionLimits, Limits, Protocol):
    """The configured limits. See `config.Limits`."""

    @property
    def read_point_wait_ms(self) -> int: ...
    @property
    def default_timeout_ms(self) -> int: ...
    @property
    def timeout_ms_max(self) -> int: ...
    @property
    def watches_max(self) -> int: ...


class Transactions(Protocol):
    """Coordinates cross-shard transactions."""

    def begin(self, call: Call) -> None:
        """Start a transaction whose first shard this node leads."""

    def may_commit(self, attempt: Attempt, anchor: Group) -> bool:
        """Return whether a transaction attempt may still commit after an entry that this node proposes now."""


class Scatter(Protocol):
    """Serves the calls that span shards and are not transactions."""

    def begin(self, call: Call, shards: Sequence[Shard]) -> None:
        """Start to serve a call that spans `shards`, or reject it if its kind of command is limited to one shard."""


class Backend(NamedTuple):
    """The components of a node that execute calls. They exist only after the cluster has been formed."""

    shards: ShardClient
    transactions: Transactions
    scatter: Scatter


class Gateway:
    """The entry point for all calls of one node. It rejects every call before `open` and after `close`."""

    def __init__(
        self,
        *,
        node: str,
        limits: CallLimits,
        clock: Clock,
        etcd_prefix: Callable[[], bytes | None] = lambda: None,
        random: Random | None = None,
        round_trip_to: RoundTripTo = lambda node: None,
    ) -> None:
        self.rejection: Reply | None = errors.not_ready("the other nodes")
        """The reply to every new call, or None while the node accepts calls."""
        self.backend: Backend | None = None
        self.serves_test_kit = False
        """Whether the test kit has started this node, and may therefore shorten leases."""
        self.tally = Tally()
        self.observer = Observer(clock)
        self.watches_rejected = 0
        self.random = random
        """The source of jitter for the retries of the gateway's users."""
        self.stream_intake = IterationBudget()
        """Paces the requests and replies of the streams that loop on this node, and the retries of waiting RPCs."""
        self.feeds = Feeds(self, clock)
        self._table = RoutingTable()  # It has one shard, until `open` replaces it with that of the backend.
        self._node = node
        self._limits = limits
        self._leader_wait_s = limits.read_point_wait_ms / 1000
        """How long a call that another node could serve waits for a leader. See `shard/reads/leader_contact.py`."""
        self._etcd_prefix = etcd_prefix
        self._clock = clock
        self._round_trip_to = round_trip_to
        self._admission = Admission(limits, lambda: not self._table.has_one_shard)
        self._pacer = Pacer(
            node,
            self._admission,
            clock,
            wait_ms_max=limits.wait_ms_max,
            round_trip_s=self._network_time_s,
            start=self._start_after_pacing,
        )
        self._renewals = UrgentCalls(limits, "renewals")
        self._urgent = UrgentCalls(limits, "releases and lookups of leases")
        self._admitted: dict[Call, tuple[CallCounter, int, int, Priority]] = {}
        """`(counter, shard, size_bytes, priority)` for each call in flight. A named tuple would slow down calls."""
        self._watches: dict[Call, None] = {}
        self._parked: dict[int, DeadlineQueue[None]] = {}
        """The calls that cannot be sent yet, by group."""
        self._is_retry_scheduled = False
        self._seen_times = SeenTimes(clock, self._resume)
        self._idle = asyncio.Event()
        """Set while `_admitted` is empty."""
        self._idle.set()

    @property
    def in_flight(self) -> int:
        """The number of admitted operations that have no reply yet."""
        return self._admission.in_flight + self._renewals.in_flight + self._urgent.in_flight

    @property
    def in_flight_bytes(self) -> int:
        """The total size of the commands in flight."""
        return self._admission.in_flight_bytes + self._renewals.in_flight_bytes + self._urgent.in_flight_bytes

    @property
    def default_timeout_ms(self) -> int:
        """The timeout of a call that specifies none."""
        return self._limits.default_timeout_ms

    @property
    def timeout_ms_max(self) -> int:
        """The limit on the timeout of a call."""
        return self._limits.timeout_ms_max

    @property
    def layout(self) -> Layout:
        """The shard layout that this node knows. It has one shard before `open`."""
        return self._table.layout

    @property
    def fullness(self) -> float:
        """The fraction of the node's capacity that is in use."""
        return max(self._admission.fullness, self._pacer.fullness)

    @property
    def waiting(self) -> int:
        """The number of admitted calls that wait for their turn, because the node is at its capacity."""
        return self._pacer.waiting

    @property
    def parked(self) -> int:
        """The number of calls that wait for a leader."""
        return sum(map(len, self._parked.values()))

    @property
    def watches(self) -> int:
        """The number of `changes` requests that have no reply yet, including those that stand for subscriptions."""
        return len(self._watches)

    @property
    def forwarded_calls(self) -> int:
        """The number of requests that this node has forwarded to other nodes."""
        return 0 if self.backend is None else self.backend.shards.forwarded_calls

    def shard_of(self, key: bytes) -> int:
        """Return the number of the shard that holds a key, or 0 before `open`."""
        return 0 if self.backend is None else self.backend.shards.table.layout.shard_of(key).shard

    def applied_revision(self, key: bytes) -> int:
        """Return the revision of the local replica of a key's shard, or 0 if there is none that serves reads."""
        group = None if self.backend is None else self.backend.shards.local.groups.get(self.shard_of(key))
        return group.machine.revision if group is not None and group.accepts_reads else 0

    def open(self, backend: Backend) -> None:
        """Start accepting calls."""
        self.backend = backend
        self.rejection = None
        self._table = backend.shards.table
        self._table.subscribe(self._unpark)

    def reject_all(self, rejection: Reply) -> None:
        """Reply to every new call with this error."""
        self.rejection = rejection

    def waits_for(self, nodes: list[str]) -> None:
        """Reject new calls with an error that names the nodes without which the cluster cannot be formed."""
        self.reject_all(errors.not_ready(", ".join(nodes) or "all initial nodes to confirm the membership"))

    async def close(self) -> None:
        """Reject new calls, send the watches to other nodes, and return when all admitted calls have their replies."""
        rejection = errors.shutting_down(self._node)
        self.reject_all(rejection)

        # A long poll may wait for a long time, and any other node can serve it.
        for call in list(self._watches):
            call.respond(rejection)
        self.feeds.close()
        await self._idle.wait()

    # Admission

    def submit(
        self,
        command: bytes,
        timeout_ms: int,
        on_reply: OnReply,
        *,
        forwarded: bool = False,
        relayed: bool = False,
        prefers_other_node: bool = False,
        shared: bool = False,
        caller: Caller | None = None,
    ) -> Call | None:
        """Execute a serialized Command. Return its call, or None if it was rejected.

        `on_reply` is called exactly once, possibly before this method returns. `prefers_other_node` means that the
        caller would rather try another node than wait for a leader on this one. See `Call` for the other flags.
        The command is checked against `caller`, which by default is the caller of the running RPC.
        """
        if caller is None:
            caller = current_caller()

        # This precedes the decoding, so that an overloaded node spends its CPU time on the calls that it has admitted.
        rejection = self.precheck(1, len(command), (command,), caller)
        if rejection is not None:
            self.observer.reject(caller, command, rejection)
            on_reply(rejection)
            return None

        call = self._parse(command, timeout_ms, on_reply, forwarded=forwarded, needs_admission=True)
        if call is None:
            self.observer.reject(caller, command, errors.invalid("the command is malformed"))
            return None

        call.client = caller
        call.is_relayed = relayed
        call.can_redirect = prefers_other_node and not call.spec.any_replica
        call.is_shared |= shared
        # Another replica may be able to serve these reads while this node has no leader.
        if call.is_local_read or (prefers_other_node and call.spec.any_replica):
            call.limit_wait(call.received_at, self._leader_wait_s)

        problem = validate(call.spec, call.request, self._limits, self._etcd_prefix)
        if problem is None:
            # This applies the permissions and the rate limits (`access/guard.py`).
            # Even a forwarded call is checked against its caller, because any client can set that flag.
            rejection = caller.admit(call)
        else:
            rejection = caller.admit_invalid(len(command))
            if rejection is None:
                is_from_newer_client = has_unknown_fields(call.parsed)
                rejection = errors.newer_request(self._node) if is_from_newer_client else errors.rejected(problem)
        if rejection is not None:
            self._reject(call, command, rejection, on_reply)
            return None

        # Admission needs the shard, because a slow shard may use only its share of the node's capacity.
        target = self._locate(call)
        rejection = self._admit_long_poll(call) if call.is_long_poll else self._admit(call, target)
        if rejection is not None:
            self._reject(call, command, rejection, on_reply)
            return None

        is_in_doubt = call.parsed.seen_time > self._seen_times.plausible
        if not (is_in_doubt and self._seen_times.intercept(call, self._backend.shards)):
            self._pace(call, target)
        return call

    async def confirm_time(self, seen_time: int) -> int:
        """Return the `seen_time` of a request that is no command, limited to real times. Raises RequestFailed."""
        deadline = self._clock.now() + self.default_timeout_ms / 1000
        return await self._seen_times.confirm(seen_time, self._backend.shards, deadline)

    def hold(self, command: Command, on_reply: OnReply, caller: Caller) -> Call | None:
        """Admit a `changes` command like `submit`, but never execute it. It stands for a subscription to a feed.

        The call counts as a watch until its owner responds to it, its caller loses the permission, or the node stops.
        """
        if self.rejection is not None:
            on_reply(self.rejection)
            return None
        call = Call(
            command.SerializeToString(), command, inf, on_reply, received_at=self._clock.now(), ended=self._ended
        )
        call.client = caller

        problem = validate(call.spec, call.request, self._limits, self._etcd_prefix)
        if problem is not None:
            rejection: Reply | None = errors.rejected(problem)
        else:
            rejection = caller.admit(call) or self._admit_long_poll(call)
        if rejection is None:
            return call
        self._reject(call, call.command, rejection, on_reply)
        return None

    def serve(self, request: Request, on_reply: OnReply) -> Call | None:
        """Execute another node's request, like `submit`.

        A step of two-phase commit bypasses admission control, because rejecting it would keep the transaction's keys
        blocked for longer.
        """
        if not request.internal or self.backend is None:
            return self.submit(
                request.command, request.timeout_ms, on_reply, forwarded=True, relayed=request.relay, caller=NODE
            )

        call = self._parse(request.command, request.timeout_ms, on_reply, forwarded=True, needs_admission=False)
        if call is None:
            return None
        if not call.spec.internal:
            on_reply(errors.invalid("an internal request can carry only a step of a cross-shard transaction"))
            return None
        call.is_relayed = request.relay
        self.begin(call)
        return call

    def precheck(
        self, calls: int, first_bytes: int, commands: Iterable[bytes] = (), caller: Caller = NODE
    ) -> Reply | None:
        """Return the error for a batch of calls if not even its first call can be admitted now. Otherwise return None.

        A rejection costs almost nothing. The serialized `commands` are only searched for an urgent request, which has
        its own limits. If there is one, the result is None, and each call must be checked on its own.
        """
        rejection = self.rejection
        if rejection is None:
            limit = self._admission.check_node(first_bytes)
            if limit is None and self._pacer.full_backlogs and self._is_flooding(caller):
                limit = "share of calls_in_flight_max or calls_in_flight_bytes_max for this connection"
            if limit is None or any(map(contains_urgent, commands)):
                return None
            rejection = errors.overloaded(f"node {self._node}'s {limit}")
        self.tally.count("unread", rejection, calls)
        return rejection

    def cancel(self, call: Call) -> None:
        """Cancel a call on this node and on the node to which it was forwarded. A queued write is dropped."""
        if call.spec is not CLOSE:  # A client may disconnect as soon as this node has the request to close its session.
            call.respond(errors.cancelled())

    def _is_flooding(self, caller: Caller) -> bool:
        """Return whether a caller's commands are not worth decoding, because its backlog is full."""
        if caller.peer not in self._pacer.full_backlogs:
            return False
        # With several shards, the next command may be for one that has capacity, which only decoding reveals.
        return self._table.has_one_shard or self._admission.is_flooded(self._clock.now())

    def _parse(
        self, command: bytes, timeout_ms: int, on_reply: OnReply, *, forwarded: bool, needs_admission: bool
    ) -> Call | None:
        """Decode a command into a call, or reply with an error and return None.

        `needs_admission` means that the call will go through admission control, which must learn of its end.
        """
        try:
            parsed = Command.FromString(command)
        except DecodeError:
            rejection = errors.invalid("the command is not a valid ostraka.v1.Command")
            self.tally.count("malformed", rejection)
            on_reply(rejection)
            return None

        now = self._clock.now()
        timeout_ms = min(timeout_ms or self._limits.default_timeout_ms, self._limits.timeout_ms_max)
        deadline = now + timeout_ms / 1000
        ended = self._ended if needs_admission else None
        return Call(command, parsed, deadline, on_reply, received_at=now, forwarded=forwarded, ended=ended)

    def _reject(self, call: Call, command: bytes, rejection: Reply, on_reply: OnReply) -> None:
        """Count and report the rejection of a call that was parsed, but not admitted."""
        if call.caller is not None:
            call.caller.ended(call, rejection)
        self.tally.end(call, rejection)

        is_retried_separately = call.is_shared and should_retry_separately(rejection)
        if not is_retried_separately:
            self.observer.reject(call.client, command, rejection)
        on_reply(rejection)

    def _admit(self, call: Call, target: Target) -> Reply | None:
        """Count the call as in flight, or return the error that rejects it."""
        # The same size must be released later, although access control may shorten the command meanwhile.
        size_bytes = len(call.command)
        shard = target if isinstance(target, int) and not call.is_cross_shard else SEVERAL_SHARDS

        counter: CallCounter
        priority = call.spec.priority(call.request)
        if priority is not Priority.NORMAL and Priority.URGENT in priority:  # The first test is only a fast path.
            # Stalled writes must not cost other clients their locks, so urgent calls are counted apart. Renewals have a
            # count of their own, because releases pile up during a large delete.
            urgent = self._renewals if priority is Priority.RENEWAL else self._urgent
            counter = urgent
            limit = urgent.check(size_bytes)
        else:
            counter = self._admission
            limit = None if self._table.has_one_shard else self._admission.check_shard(shard)
            if call.spec is BATCH:
                # A batch with one urgent member has passed `precheck` regardless of the node's limits.
                limit = self._admission.check_node(size_bytes) or limit
                # A renewal must not wait or fail with the rest of its batch, so the client has to send it alone.
                is_busy = limit or self._pacer.waiting
                if is_busy and mixed_batches.has_renewal(call.parsed.batch):
                    return mixed_batches.division()
        if limit is not None:
            return errors.overloaded(f"node {self._node}'s {limit}")

        self._admitted[call] = counter, shard, size_bytes, priority
        counter.admit(shard, size_bytes, call.size)
        self._idle.clear()
        return None

    def _admit_long_poll(self, call: Call) -> Reply | None:
        """Count a watch, or return the error that rejects it. A long poll is not load, so no other limit applies.

        A watch is not counted between two polls, so a new watch could take its place. The polls that continue a watch
        therefore have twice the limit. So do the reads of past changes, which never wait.
        """
        if call.spec is CHANGES:
            limit = self._limits.watches_max
            request = call.parsed.changes
            # A watch starts with a request for no revisions, which is the one that the limit must reject.
            reads_past_changes = request.until > request.after
            allowed = 2 * limit if request.continuing or reads_past_changes else limit
            if len(self._watches) >= allowed:
                self.watches_rejected += 1
                return errors.too_many_watches(self._node, limit)
            self._watches[call] = None
        return None

    def _ended(self, call: Call, reply: Reply) -> None:
        """Free the capacity of a call that has its reply, and record it in the statistics."""
        if call.is_long_poll:
            self._watches.pop(call, None)
        elif (counted := self._admitted.pop(call, None)) is not None:
            counter, shard, size_bytes, _ = counted
            counter.release(shard, size_bytes, call.size)
            self._pacer.leave(call, has_succeeded=not reply.HasField("error"))
            if not self._admitted:
                self._idle.set()

        now = self._clock.now()
        self.tally.end(call, reply, now - call.received_at)
        self.observer.end(call, reply, now)

    # Pacing

    def _pace(self, call: Call, target: Target) -> None:
        """Dispatch a call now or in its turn. Urgent calls, long polls and the node's own calls never wait."""
        if call in self._admitted:
            counter, shard, _, priority = self._admitted[call]
            is_paced = counter is self._admission
            if is_paced and not self._pacer.enter(call, shard, is_coordination=priority is Priority.COORDINATION):
                return  # The pacer rejects the call, or passes it to `_start_after_pacing` later.
        self._dispatch(call, target)

    def _start_after_pacing(self, call: Call) -> None:
        """Start a call that has waited for its turn. It is located again, because its shard may have been split."""
        now = self._clock.now()
        # If the call's wait for a leader is limited, the time that it has spent in the pacer must not count.
        if call.waits_until < call.deadline:
            call.limit_wait(now, self._leader_wait_s)
        call.expire(now)
        self.begin(call)

    def _network_time_s(self, shard: int) -> float:
        if shard == SEVERAL_SHARDS:  # A transaction is staged in some shards, and then committed in another.
            return 2 * max(self._network_time_s(part.group) for part in self.layout.shards)
        return network_time_s(self._node, self._table.descriptor(shard), self._round_trip_to)

    # Routing

    def begin(self, call: Call) -> None:
        """Route a call by its keys. The node's own calls enter through this method, without admission control."""
        if not call.is_done:
            self._dispatch(call, self._locate(call))

    def count_watch_events(self, shard: int, events: int) -> None:
        """Add the events that a feed has delivered to the statistics of this node's replica, if there is one."""
        group = None if self.backend is None else self.backend.shards.local.groups.get(shard)
        if group is not None:
            group.stats.watch_events += events

    def begin_changes(self, command: Command, on_reply: OnReply) -> Call:
        """Route a feed's request. It needs no admission, because the feed's subscriptions have been admitted."""
        now = self._clock.now()
        call = Call(command.SerializeToString(), command, now + self.timeout_ms_max / 1000, on_reply, received_at=now)
        call.client = FEED
        call.limit_wait(now, self._leader_wait_s)
        self.begin(call)
        return call

    def reroute(self, group: int, call: Call) -> None:
        """Route a call again after `group` has definitely not applied it.

        The call moves immediately if its keys now belong to another shard. Otherwise it waits for a leader.
        """
        now = self._clock.now()
        # A watch has spent its time waiting for a change, so its wait for a leader begins only now. It would otherwise
        # fail immediately with NO_LEADER, and its client would avoid a healthy node.
        if call.spec is CHANGES and call.waits_until <= now:
            call.limit_wait(now, self._leader_wait_s)
        call.expire_wait(now, SHARDS.get(group, group))
        if group == SYSTEM_GROUP:  # Calls to the system group cannot be routed by key.
            call.respond(errors.no_leader(SHARDS[group]))
        if call.is_done:
            return

        target = self._locate(call)
        if target == group:
            self._park(group, call, waits_for_leader=self._table.leader_of(group) is None)
        else:
            self._dispatch(call, target)

    @property
    def _backend(self) -> Backend:
        assert self.backend is not None, "no call is accepted before `open`"
        return self.backend

    def _locate(self, call: Call) -> Target:
        """Return where a call must go, and set its `is_cross_shard`."""
        layout = self._table.layout
        spec = call.spec
        call.is_cross_shard = False
        if spec is AGE_LEASES and not self.serves_test_kit:
            return errors.invalid("time can be advanced only in a cluster that ostraka.testing has started")
        if spec.routing is Routing.SHARD_NUMBER:
            return self._locate_by_number(call)
        if spec.cross_shard is CrossShard.COORDINATE:
            return _locate_coordinator(call, layout)
        if spec is SNAPSHOT or (spec is RANGE and _has_position(call, layout)):
            # A position has a revision for each shard, so a read at a position always goes to scatter/gather.
            return _scatter_to(call, layout.shards if call.bounds is None else layout.within(*call.bounds))

        shards: Sequence[Shard] = layout.shards
        if len(shards) > 1 and (bounds := call.bounds) is not None:
            shards = layout.within(*bounds)
        return shards[0].group if len(shards) == 1 else _locate_among(call, shards, layout)

    def _locate_by_number(self, call: Call) -> Target:
        """Locate a call that names its shard. The number 0 means the only shard, or all shards for a broadcast."""
        table = self._table
        number = call.shard_number
        if number:
            if table.shard(number) is None and self._clock.now() >= call.received_at + LAYOUT_LAG_S:
                return errors.no_such_shard(number)
            return number  # A data shard has the same number as its group.
        if table.has_one_shard:
            return table.layout.shards[0].group
        if call.spec.cross_shard is CrossShard.BROADCAST:
            return table.layout.shards
        return errors.invalid(
            "the request applies to one shard, but the cluster has several: pass a position (see `ostraka position`), "
            "or set `shard` in the gRPC request"
        )

    def _dispatch(self, call: Call, target: Target) -> None:
        if isinstance(target, int):
            was_sent = self._backend.shards.send(target, call, self._execute)
            if not was_sent:
                # A call to an unknown shard waits for the news of a split instead of a leader.
                is_known = self._table.descriptor(target) is not None
                self._park(target, call, waits_for_leader=is_known)
        elif isinstance(target, Reply):
            call.respond(target)
        else:
            self._backend.scatter.begin(call, target)

    def _execute(self, group: Group, call: Call) -> None:
        """Execute a call at the local replica that the shard client has chosen."""
        if call.is_cross_shard:
            self._backend.transactions.begin(call)
        elif call.spec is OUTCOME and call.parsed.client:  # A checkpoint cannot store this result in a session.
            call.respond(errors.invalid("a query for the outcome of a transaction has no session: omit `client`"))
        elif call.spec is OUTCOME and self._backend.transactions.may_commit(call.parsed.outcome.attempt, group):
            # The log would report an attempt whose commit has not arrived yet as aborted.
            call.respond(Reply(outcome=OutcomeResponse(pending=True)))
        else:
            group.calls.submit(call)

    # Parking

    def _park(self, group: int, call: Call, *, waits_for_leader: bool) -> None:
        """Keep a call until it is worth routing again, or reject it if its caller should try another node.

        With `waits_for_leader`, no leader is reachable, and `_wait_for_leader_until` limits the wait.
        """
        now = self._clock.now()
        until = self._wait_for_leader_until(call) if waits_for_leader else inf
        if call.is_long_poll and self.rejection is not None:
            call.respond(self.rejection)
        elif until <= now:
            call.respond(errors.no_leader(SHARDS.get(group, group)))
        elif call.is_shared:
            call.respond(errors.batch_would_wait())
        else:
            if group not in self._parked:
                self._parked[group] = DeadlineQueue(self._clock, self._resume, phase=Phase.CONSENSUS)
            self._parked[group].add(call, None, min(until, call.waits_until))
            # A parked call causes no work, so it leaves the pacer, and takes a new turn when it resumes.
            self._pacer.leave(call, has_succeeded=False)
            self._schedule_retry()

    def _wait_for_leader_until(self, call: Call) -> float:
        """Return until when a call may wait on this node, which cannot reach a leader and may itself be cut off.

        A call that can go to another node waits only long enough to bridge a leader transfer. A long poll for a lock
        never waits, because a leader that is unknown to this node keeps a waiter's place for only a few seconds.
        """
        if call.forwarded or (call.is_long_poll and not call.spec.any_replica):
            return -inf
        if call.can_redirect:
            return call.received_at + self._leader_wait_s
        return inf

    def _schedule_retry(self) -> None:
        if self._parked and not self._is_retry_scheduled:
            self._is_retry_scheduled = True
            self._clock.call_at(self._clock.now() + PARKED_RETRY_S, self._retry_parked)

    def _retry_parked(self) -> None:
        """Route the parked calls again if that may now succeed. Those of a leaderless shard cost no CPU time."""
        self._is_retry_scheduled = False
        for group in list(self._parked):
            if self._backend.shards.has_route(group) or self._table.descriptor(group) is None:
                self._unpark(group)
        self._parked = {group: queue for group, queue in self._parked.items() if queue}
        self._schedule_retry()

    def _unpark(self, group: int) -> None:
        calls = self._parked[group].take() if group in self._parked else []
        for call in calls:
            self._resume(call)

    def _resume(self, call: Call) -> None:
        target = self._locate(call)
        if isinstance(target, int):
            call.expire_wait(self._clock.now(), SHARDS.get(target, target))
        else:
            call.expire(self._clock.now())
        if not call.is_done:
            self._pace(call, target)


def _locate_coordinator(call: Call, layout: Layout) -> int:
    """Locate a batch of transactions. It needs a coordinator even within one shard, to make its results final."""
    call.is_cross_shard = True
    bounds = call.bounds
    return layout.shard_of(b"" if bounds is None else bounds.start).group


def _locate_among(call: Call, shards: Sequence[Shard], layout: Layout) -> Target:
    """Locate a call whose keys are in several shards, or that has no keys in a cluster of several shards.

    A cross-shard transaction goes to its anchor, usually the shard of its lowest key, whose leader coordinates it.
    """
    has_keys = call.bounds is not None
    if call.spec.routing is Routing.PLACEMENT_KEY and not has_keys:
        return errors.invalid(
            "key is empty, but the cluster has several shards: set key to any key of the shard that you want to use"
        )
    if call.spec.cross_shard is CrossShard.TRANSACTION:
        call.is_cross_shard = has_keys
        return (layout.shard_of(call.anchor_key) if has_keys else shards[0]).group

    # A write with a session may be a retry from before a split. Each of its shards then knows the outcome.
    if call.parsed.client and not call.is_read:
        return shards[0].group
    return _scatter_to(call, shards)


def _scatter_to(call: Call, shards: Sequence[Shard]) -> Target:
    """Return `shards` for scatter/gather, or an error if the sender has divided the call by an outdated layout."""
    if call.spec.cross_shard is CrossShard.REPLAN or (call.forwarded and call.is_read):
        return errors.wrong_shard("the keys now span several shards: refresh the shard layout and try again")
    return shards


def _has_position(call: Call, layout: Layout) -> bool:
    """Return whether a range read names a position, or a time that has yet to be turned into one.

    Even one shard of several needs a position for a time, because it may have applied transactions out of order. The
    node's own reads at a time are the parts of a read that has no snapshot.
    """
    request = call.parsed.range
    if request.HasField("position"):
        return True
    reads_past_keys = bool(request.at_unix_ms and request.range_end) and not call.is_local_read
    return reads_past_keys and len(layout.shards) > 1 and call.client is not NODE
