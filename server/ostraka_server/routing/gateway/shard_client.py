"""The shard client, through which a node sends every request to a shard, whether or not it has a replica of that shard.

Rule 1. A call is in flight to at most one place. It is routed again only if it definitely had no effect or is a read,
so a write is never delivered twice.
Rule 2. A forwarded call is not forwarded again. A relayed call is forwarded once, directly to the leader.
Rule 3. A call that is cancelled or times out on this node is also cancelled at the node to which it was sent.
Rule 4. A call does not keep waiting for a node that is no longer the leader, or to which the link has failed.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call, await_reply
from ostraka_server.replica.calls.conditions import can_retry_elsewhere, named_leader
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.replica.calls.phases import Phase
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.executor import LocalExecutor, Submit
from ostraka_server.routing.gateway.local import LocalReplicas
from ostraka_server.routing.gateway.routing import SHARDS

REDIRECTS_MAX = 2
"""How many times in a row a call follows a node that names another leader. Nodes may name each other."""

CHECK_INTERVAL_S = 0.25
"""How often the calls in flight are checked for a change of leader or a failed link."""

FORMER_LEADER_GRACE_S = 0.7
"""How long a former leader may take to respond. After a leader transfer it still reports the outcome of its writes."""

type OnReply = Callable[[Reply], None]

type Relays = Callable[[str | None], Sequence[str]]
"""Returns the nodes through which to reach a node, or none if no relay is needed or available. See `peers/links.py`."""

type Cancel = Callable[[], bool]
"""Cancels a remote request, after which no reply is delivered. Returns whether the request may have been sent."""


class Remote(Protocol):
    """Carries requests to other nodes. See `peers/rpc.py`."""

    def request(self, node: str, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel | None:
        """Send a call at most once, or return None if there is no connection to the node.

        `on_reply` is called later with the node's reply, or with an error if the connection is lost. `relay` allows the
        node to forward the call.
        """


class KeyRouter(Protocol):
    """Finds the shard of a call by its keys. See `gateway.py`."""

    def begin(self, call: Call) -> None:
        """Route a new call."""

    def reroute(self, group: int, call: Call) -> None:
        """Route a call again after `group` has definitely not applied it."""


class _Route(NamedTuple):
    """The path of a forwarded call."""

    group: int
    node: str
    """The node to which a call was sent: the leader, a relay, or any voter if it is a stale read."""
    leaders: tuple[str | None, ...]
    """The leaders that the call has been sent to so far, directly or not. None lets a relay choose the leader."""


class _InFlight(NamedTuple):
    route: _Route
    cancel: Cancel
    sent_at: float


@dataclass(slots=True)
class _Traffic:
    """The calls in flight on one route. They are checked together, because thousands of watches may share it."""

    calls: dict[Call, _InFlight] = field(default_factory=dict)
    stranded_since: float | None = None
    """Since when the route is known to lead to a former leader or over a failed link, or None if it does not."""


class ShardClient:
    """Sends calls to the local replica of a shard, to its leader, or to a node that can reach its leader."""

    def __init__(
        self,
        node: str,
        local: LocalReplicas,
        router: KeyRouter,
        *,
        executor: LocalExecutor,
        remote: Remote,
        relays: Relays,
        addresses: Mapping[str, str],
        clock: Clock,
        random: Random | None = None,
    ) -> None:
        """`addresses` has each node's client address, for errors that name a leader."""
        self.local = local
        self.table = local.table
        self.random = random
        """The source of jitter for the retries of cross-shard calls."""
        self.forwarded_calls = 0
        """The number of requests forwarded, not counting two-phase commit steps. A retry counts again."""
        self._node = node
        self._router = router
        self._executor = executor
        self._remote = remote
        self._relays = relays
        self._addresses = addresses
        self._clock = clock
        self._in_flight: DeadlineQueue[_InFlight] = DeadlineQueue(clock, on_drop=self._cancel, phase=Phase.FORWARDED)
        self._routes: defaultdict[_Route, _Traffic] = defaultdict(_Traffic)
        self._disconnected: set[str] = set()
        """The nodes to which the last call could not be sent, because there was no connection."""
        self._turn = 0
        """A round-robin counter, which selects the next relay, or the next voter for a stale read."""
        self._is_check_scheduled = False

    async def request(self, command: Command, deadline: float, *, wait_s: float | None = None) -> Reply:
        """Send one of this node's own commands to the shard that holds its keys, and return the reply.

        The command waits for a leader until the deadline. It bypasses admission control on this node. If the caller is
        cancelled, so is the request, and a write that has not been proposed yet is dropped. See `Call.limit_wait` for
        `wait_s`.
        """

        def start(on_reply: OnReply) -> Call:
            forwarded = command.HasField("commit")  # A commit is valid only under its coordinator's own ballot.
            now = self._clock.now()
            call = Call(command.SerializeToString(), command, deadline, on_reply, received_at=now, forwarded=forwarded)
            if wait_s is not None:
                call.limit_wait(now, wait_s)
            self._router.begin(call)
            return call

        return await await_reply(start)

    def send(self, group: int, call: Call, submit: Submit = Group.submit) -> bool:
        """Send a call to a group. Return False, without sending it, if no leader is known or reachable.

        `submit` receives the call if the local replica is the one to serve it.
        """
        leader = self.table.leader_of(group)
        is_cut_off = not call.forwarded and bool(self._relays(leader))
        reaches_leader = leader is not None and not is_cut_off
        is_for_leader = call.needs_leader and reaches_leader and leader != self._node
        if not is_for_leader and self._executor.try_execute(group, call, submit, reaches_leader=reaches_leader):
            return True

        # A call is forwarded only once, or once more by a relay, so it cannot loop between nodes that name each other.
        may_forward = not call.forwarded or call.is_relayed
        if may_forward:
            return self._forward(group, call, (leader,)) or self._forward_stale_read(group, call)

        if leader is None or leader == self._node:
            return False
        call.respond(errors.not_leader(SHARDS.get(group, group), leader, self._addresses.get(leader, "")))
        return True

    def has_route(self, group: int) -> bool:
        """Return whether the group has a known leader, or there is a relay that may know one."""
        return self.table.leader_of(group) is not None or bool(self._relays(None))

    def reaches_leader(self, group: int) -> bool:
        """Return whether the group has a known leader that this node, as far as it knows, reaches without a relay."""
        leader = self.table.leader_of(group)
        return leader is not None and leader not in self._disconnected and not self._relays(leader)

    def _forward(self, group: int, call: Call, leaders: tuple[str | None, ...]) -> bool:
        """Send a call to the last of `leaders`, through a relay if necessary. Return whether that was possible."""
        node = leaders[-1]
        relays = () if call.is_relayed else self._relays(node)
        if relays:
            self._turn += 1  # Take turns, because not every relay may reach a leader that is unknown here.
            node = relays[self._turn % len(relays)]
        if node is None:
            return False
        return self._send_on(_Route(group, node, leaders), call, relay=bool(relays))

    def _forward_stale_read(self, group: int, call: Call) -> bool:
        """Send a read that needs no leader to any voter, if this node cannot serve it. Return whether it was sent."""
        descriptor = self.table.descriptor(group)
        local = self.local.groups.get(group)
        if descriptor is None or not call.is_local_read or (local is not None and local.accepts_reads):
            return False

        self._turn += 1
        first = self._turn % max(1, len(descriptor.replicas))
        voters = descriptor.replicas[first:] + descriptor.replicas[:first]
        # This stops at the first voter to which the call can be sent.
        return any(self._send_on(_Route(group, node, (node,)), call, relay=False) for node in voters)

    def _send_on(self, route: _Route, call: Call, *, relay: bool) -> bool:
        """Send a call to the node of a route, and track it until its reply. Return whether it was sent."""
        if route.node == self._node:
            return False
        cancel = self._remote.request(route.node, call, partial(self._receive, call), relay=relay)
        if cancel is None:
            self._disconnected.add(route.node)
            return False
        self._disconnected.discard(route.node)

        is_redirect = len(route.leaders) > 1
        if not is_redirect and not call.spec.internal:
            self.forwarded_calls += call.size

        sent = _InFlight(route, cancel, self._clock.now())
        self._in_flight.add(call, sent)
        if call in self._in_flight:  # The queue ignores a call that already has its reply.
            self._routes[route].calls[call] = sent
        self._schedule_check()
        return True

    def _receive(self, call: Call, reply: Reply) -> None:
        """Pass on another node's reply, or route the call again if that is safe."""
        route = self._in_flight.remove(call).route
        del self._routes[route].calls[call]

        # Only the client can safely resend a write that may have been applied, by means of its session.
        if not can_retry_elsewhere(reply, is_read=call.is_read):
            call.respond(reply)
            return

        leader = named_leader(reply)  # The other node may know of an election or a split that this node does not.
        may_follow = leader in self._addresses and len(route.leaders) <= REDIRECTS_MAX
        if may_follow and self._forward(route.group, call, (*route.leaders, leader)):
            return
        self._router.reroute(route.group, call)

    def _cancel(self, call: Call, sent: _InFlight) -> None:
        """Cancel the remote request of a call that has been cancelled or has timed out."""
        del self._routes[sent.route].calls[call]
        was_sent = sent.cancel()
        if not call.is_done:
            call.respond(errors.deadline(surely_not_done=not was_sent))

    def _schedule_check(self) -> None:
        if self._routes and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._clock.call_at(self._clock.now() + CHECK_INTERVAL_S, self._abandon_stranded)

    def _abandon_stranded(self) -> None:
        """Stop waiting for nodes that no longer lead or cannot be reached. A slow leader is still waited for."""
        self._is_check_scheduled = False
        now = self._clock.now()
        for route, traffic in list(self._routes.items()):
            leader = self.table.leader_of(route.group)
            is_superseded = leader is not None and leader not in route.leaders
            if not traffic.calls:
                del self._routes[route]
            elif not (is_superseded or self._relays(route.node)):  # A node has relays only if its link is down.
                traffic.stranded_since = None
            elif traffic.stranded_since is None:
                # A grace period begins, in which a live former leader can still report the outcomes.
                traffic.stranded_since = now
            elif now >= traffic.stranded_since + FORMER_LEADER_GRACE_S:
                why = f"node {leader} has become the leader" if is_superseded else "the link to it is down"
                self._abandon(traffic, now - FORMER_LEADER_GRACE_S, why)
        self._schedule_check()

    def _abandon(self, traffic: _Traffic, sent_by: float, why: str) -> None:
        """Treat the calls that were sent by the time `sent_by` as if their connection had been lost."""
        for call, sent in list(traffic.calls.items()):
            if sent.sent_at <= sent_by and traffic.calls.get(call) is sent:  # A reply may have cancelled this call.
                was_sent = sent.cancel()
                reply = errors.connection_lost(sent.route.node, surely_not_done=not was_sent)
                reply.error.message += f" (it did not respond, and {why})"
                self._receive(call, reply)
