"""Where every call enters a node: checked, bounded, routed; carried out here or passed on to whoever leads.

Any node answers any request. A call whose group has no known leader waits here for one, until its deadline; so does a
call that came back because its leader had just changed, or its keys had become another shard's. Nothing waits longer
than its deadline, and a call whose caller can try another node waits only briefly: that node may know the leader.
Who waits for a lock is sent on at once: a leader that this node does not hear keeps the place for seconds only.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from google.protobuf.message import DecodeError

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.transaction_pb2 import Attempt, OutcomeResponse
from ostraka_server.calls import errors
from ostraka_server.calls.call import BETWEEN_NODES, MAY_BE_SPREAD, TO_A_SHARD, Call
from ostraka_server.calls.request_levels import has_unknown_fields, missing_feature
from ostraka_server.calls.responses import refused
from ostraka_server.gateway.admission import Admission, AdmissionLimits
from ostraka_server.gateway.call_stats import Tally
from ostraka_server.gateway.forwarder import Forwarder
from ostraka_server.gateway.layout import SYSTEM_GROUP, Shard
from ostraka_server.gateway.router import Router
from ostraka_server.levels import HIGHEST
from ostraka_server.machine import Limits, reach, validate
from ostraka_server.shard.group import Group

PLACED_BY_KEY = frozenset(("grant", "renew", "revoke"))
"""Requests whose key says in which shard a lease is, and may be left out where there is one."""

PARKED_RETRY_S = 0.05
"""Calls that wait for a leader look again this often, and whenever the leader known here changes."""

LAYOUT_LAG_S = 1.0
"""A client may know a shard before this node does: so long a call that names one waits for it."""


class CallLimits(AdmissionLimits, Limits, Protocol):
    """What a node accepts."""

    @property
    def range_response_bytes_max(self) -> int: ...
    @property
    def read_point_wait_ms(self) -> int: ...
    @property
    def default_timeout_ms(self) -> int: ...
    @property
    def timeout_ms_max(self) -> int: ...


class Transactions(Protocol):
    """Carries out what is about several shards."""

    def begin(self, call: Call) -> None:
        """Take a call whose first shard is led by this node."""

    def may_commit(self, attempt: Attempt, anchor: Group) -> bool:
        """Whether an attempt may yet be committed, after an entry that is proposed here now."""


class Scatter(Protocol):
    """Serves the calls that span shards and are not transactions."""

    def begin(self, call: Call, shards: Sequence[Shard]) -> None:
        """Start to serve a call that spans `shards`, or reject it if its kind of command is limited to one shard."""


class Gateway:
    """One node's. Refuses everything until `open`, and from `close` on."""

    def __init__(self, *, node: str, limits: CallLimits, forwarder: Forwarder, clock: Clock) -> None:
        self._node = node
        self._limits = limits
        self._forwarder = forwarder
        self._clock = clock
        self._router: Router | None = None
        self._transactions: Transactions | None = None
        self._write_refusal: Callable[[], Reply | None] = _no_refusal
        self.refusal: Reply | None = errors.not_ready("the other nodes")
        """The answer to everything, while this node takes nothing."""
        self._parked: defaultdict[int, list[Call]] = defaultdict(list)
        self._redirectable: set[Call] = set()
        """The calls that need the leader and whose callers can try another node."""
        self._retry_armed = False
        self._idle = asyncio.Event()
        self._idle.set()
        self._scatter: Scatter | None = None
        self._admission = Admission(limits, clock.now())
        self.tally = Tally()

    @property
    def router(self) -> Router | None:
        """From keys to groups, once the cluster is formed."""
        return self._router

    @property
    def in_flight(self) -> int:
        """Calls taken and not answered yet."""
        return self._admission.in_flight

    @property
    def in_flight_bytes(self) -> int:
        """Of their commands."""
        return self._admission.in_flight_bytes

    @property
    def default_timeout_ms(self) -> int:
        """Of a call that names none."""
        return self._limits.default_timeout_ms

    @property
    def fullness(self) -> float:
        """How much of what it may work on it does."""
        return self._admission.fullness

    @property
    def parked(self) -> int:
        """Those of them that wait for a leader."""
        return sum(map(len, self._parked.values()))

    def shard_of(self, key: bytes) -> int:
        """The number of the key's shard; 0 while nothing can be asked."""
        return 0 if self._router is None else self._router.layout.shard_of(key).shard

    def waits_for(self, nodes: list[str]) -> None:
        """The cluster is being formed and these nodes are missing."""
        self.refusal = errors.not_ready(", ".join(nodes) or "the first epoch")

    def open(
        self,
        router: Router,
        write_refusal: Callable[[], Reply | None],
        transactions: Transactions,
        scatter: Scatter,
    ) -> None:
        """The groups are there. `write_refusal`: the answer to writes that would be carried out here, while there is no
        room for them."""
        self._router = router
        self._forwarder.stay_in(router.groups[SYSTEM_GROUP].cluster)
        self._transactions = transactions
        self._scatter = scatter
        self._write_refusal = write_refusal
        self.refusal = None
        for group in list(router.groups.values()):
            self.follow(group)

    def follow(self, group: Group) -> None:
        """It is there from now on."""
        assert self._router is not None
        self._router.refresh()
        group.listeners.append(partial(self._look_again, group.id))
        self._look_again(group.id)

    async def close(self) -> None:
        """Take nothing new; returns once every call has been answered (each has a deadline)."""
        self.refusal = errors.shutting_down(self._node)
        await self._idle.wait()

    def submit(
        self,
        command: bytes,
        timeout_ms: int,
        answer: Callable[[Reply], None],
        *,
        forwarded: bool = False,
        elsewhere: bool = False,
        shared: bool = False,
    ) -> Call | None:
        """Take a serialised Command; `answer` gets its reply, now or later, exactly once. None where it was refused.
        `elsewhere`: the caller would rather ask another node than wait long for the leader here. `shared`: see
        `Call.is_shared`."""
        refusal = self.refuse(1, len(command))
        if refusal is not None:
            answer(refusal)
            return None
        try:
            parsed = Command.FromString(command)
        except DecodeError:
            refusal = errors.invalid("the command is not a valid ostraka.v1.Command")
            self.tally.count("malformed", refusal)
            answer(refusal)
            return None
        timeout_ms = min(timeout_ms or self._limits.default_timeout_ms, self._limits.timeout_ms_max)
        now = self._clock.now()
        deadline = now + timeout_ms / 1000
        call = Call(command, parsed, deadline, answer, received_at=now, forwarded=forwarded, ended=self._ended)
        call.is_shared |= shared
        if call.is_local_read or (elsewhere and call.is_any_replicas):
            call.waits_until = min(call.deadline, now + self._limits.read_point_wait_ms / 1000)
        problem = validate(call.request, self._limits)
        if problem is not None:
            refusal = errors.newer_request(self._node) if has_unknown_fields(parsed) else refused(problem)
            self.tally.end(call, refusal)
            answer(refusal)
            return None
        if not call.is_long_poll:  # which is not load, and nothing to wait for at the end
            self._admission.take(len(command), call.size)
            self._idle.clear()
        if elsewhere and not call.is_any_replicas:
            self._redirectable.add(call)
        self.begin(call)
        return call

    def refuse(self, calls: int, first_bytes: int) -> Reply | None:
        """The one answer to so many calls where not even the first of them, of so many bytes, can be taken now. None
        where it may be submitted. Costs nearly nothing for each: under overload most calls end here, unread."""
        refusal = self.refusal
        if refusal is None:
            full = self._admission.full(first_bytes, self._clock.now())
            if full is None:
                return None
            refusal = errors.overloaded(f"node {self._node}'s {full}")
        self.tally.count("unread", refusal, calls)
        return refusal

    def withdraw(self, call: Call) -> None:
        """Cancel a call, here or at the node to which it was forwarded. A write that is not yet proposed is dropped."""
        call.respond(errors.cancelled())
        self._forwarder.withdraw(call)

    def begin(self, call: Call) -> None:
        """Have a call carried out, wherever that is. One that the node makes itself needs nothing else."""
        group = self._group_of(call)
        if group is not None:
            self._route(group, call)

    def _group_of(self, call: Call) -> Group | None:
        """The group that is asked; None where the call is taken care of already."""
        router = self._router
        assert router is not None
        call.is_cross_shard = False
        if call.kind in TO_A_SHARD:
            return self._group_of_shard(router, call)
        if call.kind is not None and (not router.is_whole or _names_position(call)):
            about = reach(call.kind, call.request)
            if about is None and call.kind in PLACED_BY_KEY:
                call.respond(
                    errors.invalid(
                        "key is empty, but the cluster has several shards: set key to any key of the shard that you "
                        "want to use"
                    )
                )
                return None
            shards = router.layout.shards if about is None else router.layout.within(*about)
            if about is None and call.kind in MAY_BE_SPREAD:  # it names nothing
                shards = shards[:1]
            call.is_cross_shard = len(shards) > 1 and call.kind in MAY_BE_SPREAD
            if _names_position(call) or (len(shards) > 1 and not call.is_cross_shard and not _may_be_done(call)):
                self._ask_several(call, shards)
                return None
            number = shards[0].group
        else:
            number = router.layout.shard_of(call.key).group
        group = router.groups.get(number)
        if group is None:
            self._park(number, call)
        return group

    def _group_of_shard(self, router: Router, call: Call) -> Group | None:
        shard: int = call.request.shard
        group = router.data_group(shard)
        if group is None and shard == 0 and call.kind in ("register", "close"):
            self._ask_several(call, router.layout.shards)
        elif group is None and shard == 0:
            why = (
                "the request applies to one shard, but the cluster has several: pass a position (see `ostraka "
                "position`)"
            )
            call.respond(errors.invalid(f"{why}, or set `shard` in the gRPC request"))
        elif group is None and self._clock.now() < call.received_at + LAYOUT_LAG_S:
            self._park(shard, call)
        elif group is None:
            call.respond(errors.no_such_shard(shard))
        return group

    def _ask_several(self, call: Call, shards: Sequence[Shard]) -> None:
        """What a call names is in several shards."""
        if call.forwarded and call.is_read:  # whoever passed it on does not know of all of them yet
            call.respond(
                errors.wrong_shard("the requested keys now span several shards: refresh the shard layout and try again")
            )
        elif call.kind in BETWEEN_NODES:
            call.respond(errors.wrong_shard("a shard was split during the request: try again"))
        else:
            assert self._scatter is not None, "it is open"
            self._scatter.begin(call, shards)

    def _ended(self, call: Call, reply: Reply) -> None:
        admission = self._admission
        self._redirectable.discard(call)
        if not call.is_long_poll:
            admission.end(len(call.command), call.size)
            if admission.in_flight == 0:
                self._idle.set()
        self.tally.end(call, reply, self._clock.now() - call.received_at)

    def _route(self, group: Group, call: Call) -> None:
        here = call.is_any_replicas and not group.lost
        if here and call.is_local_read and group.may_answer(call):
            group.read_locally(call)
        elif group.leads or (here and group.leader_node is not None):
            self._carry_out(group, call)
        elif (leader := group.leader_node) is None:
            self.reroute(group, call)
        elif call.forwarded:
            call.respond(errors.not_leader(group.shard, leader, self._forwarder.address(leader)))
        else:
            self._forwarder.forward(call, leader, partial(self.reroute, group), lambda: group.leader_node)

    def _carry_out(self, group: Group, call: Call) -> None:
        level = group.machine.level
        if level < HIGHEST and (feature := missing_feature(call, level)) is not None:
            return call.respond(errors.needs_upgrade(feature.description, feature.level))
        refusal = None if call.is_read or call.kind in BETWEEN_NODES else self._write_refusal()
        if refusal is not None:
            call.respond(refusal)
        elif call.is_cross_shard:
            self._the_transactions.begin(call)
        elif call.kind in BETWEEN_NODES:
            self._carry_out_part(group, call)
        else:
            group.submit(call)

    def _carry_out_part(self, group: Group, call: Call) -> None:
        """Of a transaction over several shards. Nodes make these, so `request_bytes_max` has not bounded them."""
        size, most = len(call.command), group.replica.config.window_bytes
        if size > most and call.kind in ("stage", "commit"):
            why = (
                f"the part of the transaction in shard {group.shard}, including what it read in other shards, has "
                f"{size} bytes"
            )
            call.respond(errors.too_large(f"{why} and exceeds paxos.window_bytes ({most}): use a smaller transaction"))
        elif call.kind == "outcome" and self._the_transactions.may_commit(call.request.attempt, group):
            call.respond(Reply(outcome=OutcomeResponse(pending=True)))
        else:
            group.submit(call)

    @property
    def _the_transactions(self) -> Transactions:
        assert self._transactions is not None, "it is open"
        return self._transactions

    def reroute(self, group: Group, call: Call) -> None:
        """Take a call that the group's replica here surely will not carry out: it waits for a leader, for the known one
        to settle, or goes to the shard that has its keys now."""
        call.expire(self._clock.now())
        if call.is_long_poll and self.refusal is not None:
            call.respond(self.refusal)
        if group.id == SYSTEM_GROUP:  # whose calls go nowhere else
            call.respond(errors.no_leader(group.shard))
        if call.is_done:
            return
        present = self._group_of(call)
        if present is not None and present is not group:
            self._route(present, call)
        elif present is not None and group.leader_node is None and not self._may_wait_for_leader(call):
            call.respond(errors.no_leader(group.shard))
        elif present is not None:
            self._park(group.id, call)

    def _may_wait_for_leader(self, call: Call) -> bool:
        """Whether to park a call whose shard has no known leader. A call that can go to another node waits only long
        enough to bridge a leader transfer, because this node may be cut off."""
        if call in self._redirectable and not call.is_long_poll:
            return self._clock.now() < call.received_at + self._limits.read_point_wait_ms / 1000
        return not (call.forwarded or call.is_long_poll)

    def _park(self, group: int, call: Call) -> None:
        if call.is_shared:
            return call.respond(errors.batch_would_wait())
        self._parked[group].append(call)
        self._admission.parked += call.size
        self._arm_retry()

    def _arm_retry(self) -> None:
        if not self._retry_armed:
            self._retry_armed = True
            self._clock.call_at(self._clock.now() + PARKED_RETRY_S, self._retry_parked)

    def _retry_parked(self) -> None:
        self._retry_armed = False
        for group in list(self._parked):
            self._look_again(group)

    def _look_again(self, number: int) -> None:
        assert self._router is not None
        group = self._router.groups.get(number)
        for call in self._parked.pop(number, []):
            self._admission.parked -= call.size
            if group is not None and group.leader_node is None:
                self.reroute(group, call)
                continue
            if group is None:
                call.expire(self._clock.now())
            if not call.is_done:
                self.begin(call)


def _names_position(call: Call) -> bool:
    """Return whether the call reads at a position, which scatter/gather translates into a revision per shard."""
    return call.kind == "range" and call.request.HasField("position")


def _may_be_done(call: Call) -> bool:
    """Whether it is a write that may have been sent before, when what it names was in one shard: then all of these know
    what came of it, and refuse it only if nothing did."""
    return bool(call.parsed.client) and not call.is_read


def _no_refusal() -> Reply | None:
    return None
