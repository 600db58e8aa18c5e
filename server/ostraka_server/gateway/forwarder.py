"""Calls passed on to the node that leads their group, over the same connections as the SDK's."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf

from ostraka.background import Background
from ostraka.clock import Clock, Timer
from ostraka.errors import Status, to_wire
from ostraka.transport import Transport, TransportError
from ostraka.transport.connection import Connection, ConnectionPool, Pending
from ostraka.transport.identity import OneCluster
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.logging_setup import fields

log = logging.getLogger("ostraka.node")

HINTS_AT_ONCE = 3
"""So many nodes are asked at once, each named by the one before; then nodes that point at each other wait like
others."""
CHECK_INTERVAL_S = 0.25
"""How often the calls in flight are checked for a change of leader."""
FORMER_LEADER_GRACE_S = 0.7
"""How long a former leader may take to respond. After a leader transfer it still reports the outcome of its writes."""


@dataclass(slots=True, eq=False)
class _Forwarded:
    """A call in flight to another node."""

    connection: Connection
    pending: Pending
    leader: Callable[[], str | None]
    expected: tuple[str | None, ...]
    """The results of `leader` that are no evidence of a leader change."""
    abandon_at: float = inf


class Forwarder:
    """Keeps one connection to each node that it was asked to forward to."""

    def __init__(self, transport: Transport, addresses: Mapping[str, str], clock: Clock) -> None:
        self._addresses = addresses
        self._clock = clock
        self._transport = OneCluster(transport)
        self._connections = ConnectionPool(self._transport, clock, on_failure=_log_failure)
        self._background = Background()
        self._in_flight: dict[Call, _Forwarded] = {}
        self._timer: Timer | None = None
        self.calls = 0
        """Passed on, since the start; one that was tried again counts again."""

    def stay_in(self, cluster: int) -> None:
        """Forward only to nodes of the cluster with this id."""
        self._transport.cluster = cluster

    def address(self, node: str) -> str:
        """Where clients reach `node`."""
        return self._addresses[node]

    def forward(self, call: Call, node: str, retry: Callable[[Call], None], leader: Callable[[], str | None]) -> None:
        """Send `call` to `node`, whose reply answers the call.

        `retry` receives calls that definitely had no effect there, and reads that got no response. `leader` returns the
        current leader of the call's shard as this node knows it."""
        self.calls += call.size
        self._background.start(self._forward(call, node, retry, leader))

    def withdraw(self, call: Call) -> None:
        """Cancel `call` at the node to which it was forwarded, if any. Its caller must already have a reply.

        That node treats it like a cancellation by its own client, so a write may still take effect."""
        if (forwarded := self._in_flight.get(call)) is not None:
            forwarded.connection.abandon(forwarded.pending, errors.cancelled().error)

    async def _forward(
        self, call: Call, node: str, retry: Callable[[Call], None], leader: Callable[[], str | None]
    ) -> None:
        first = node
        for _ in range(HINTS_AT_ONCE):
            if call.is_done:
                return
            connection = self._connections.to(self._addresses[node])
            pending = connection.send(call.command, call.deadline, forwarded=True)
            reply = await self._reply_to(call, _Forwarded(connection, pending, leader, (None, first, node)))
            error = reply.error
            if error.detail.reason != Reason.NOT_LEADER or error.detail.leader_node not in self._addresses:
                break
            node = error.detail.leader_node  # which may be news here: another leader, or another shard
        if reply.HasField("error") and error.detail.reason == Reason.REASON_UNSPECIFIED:
            # Nodes give reasons: this is the connection's end, and not the end of the caller's connection to us.
            reply = errors.connection_lost(node, surely_not_done=error.detail.surely_not_done)
            reply.error.message += f" ({error.message})"
            error = reply.error
        elsewhere = error.code == Status.UNAVAILABLE and (error.detail.surely_not_done or call.is_read)
        if elsewhere and not call.is_done:
            retry(call)
        else:
            call.respond(reply)

    async def _reply_to(self, call: Call, forwarded: _Forwarded) -> Reply:
        self._in_flight[call] = forwarded
        if self._timer is None:
            self._timer = self._clock.call_at(self._clock.now() + CHECK_INTERVAL_S, self._abandon_superseded)
        try:
            return await forwarded.pending.answer
        except asyncio.CancelledError:
            forwarded.connection.withdraw(forwarded.pending)
            raise
        finally:
            del self._in_flight[call]

    def _abandon_superseded(self) -> None:
        """End the calls that still wait for a former leader, which may be frozen."""
        now = self._clock.now()
        self._timer = self._clock.call_at(now + CHECK_INTERVAL_S, self._abandon_superseded) if self._in_flight else None
        for each in self._in_flight.values():
            if (leader := each.leader()) in each.expected:
                each.abandon_at = inf
            elif now >= each.abandon_at:
                why = f"it did not respond, and node {leader} has become the leader"
                each.connection.abandon(each.pending, to_wire(Status.UNAVAILABLE, why))
            else:
                each.abandon_at = min(each.abandon_at, now + FORMER_LEADER_GRACE_S)

    async def close(self) -> None:
        """Drop all connections; calls under way end with what is known of them."""
        await self._connections.close()
        await self._background.ended()
        if self._timer is not None:
            self._timer.cancel()


def _log_failure(address: str, failure: TransportError) -> None:
    log.warning("cannot connect to forward requests", extra=fields(address=address, reason=failure.error.message))
