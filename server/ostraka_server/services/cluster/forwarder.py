"""Forwards an administrative RPC to the leader of a group, once and as the same RPC (`peers/unary.py`)."""

import asyncio
from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError, Message

from ostraka._transport import SHARDS, Transport, TransportError
from ostraka._transport.identity import OneCluster
from ostraka._util.clock import Clock, interruptible
from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Error, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.local import LocalReplicas
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.membership.roster import Roster

CHECK_TIMEOUT_S = 1.0
"""The shortest timeout for checking that the leader responds, and that it belongs to this cluster."""

WATCH_INTERVAL_S = 1.0
"""How often a node that waits for the response to a forwarded request checks whether the leader has been replaced."""


class Forwarder:
    """Sends the RPCs that this node cannot execute to the leader that can. `clients` carries RPCs to other nodes."""

    def __init__(self, local: LocalReplicas, roster: Roster, clients: Transport, clock: Clock) -> None:
        self._local = local
        self._roster = roster
        self._clients = clients
        self._clock = clock

    def leads(self, group: int) -> bool:
        """Return whether this node leads a group, so that it need not forward requests for it."""
        replica = self._local.groups.get(group)
        return replica is not None and replica.leads

    async def forward[Response: Message](
        self, path: str, response_type: type[Response], group: int, request: Any, timeout_s: float
    ) -> Response:
        """Send an RPC to the leader of a group, at most once. Raises RequestFailed.

        `request` is a message with a `forwarded` field.
        """
        leader = self._local.table.leader_of(group)
        address = self._roster.client_addresses.get(leader or "")
        if leader is None or not address:
            raise RequestFailed(errors.no_leader(group))  # A shard has the same number as its group.
        if request.forwarded:
            raise RequestFailed(errors.not_leader(group, leader, address))

        forwarded = type(request)(forwarded=True)
        forwarded.MergeFrom(request)
        deadline = self._clock.now() + timeout_s

        # A harmless request first finds out whether the node is frozen, down or in another cluster.
        try:
            await self._check(address, min(self._check_timeout_s, timeout_s / 2))
        except TransportError as failed:
            reply = errors.connection_lost(leader, surely_not_done=True)
            reply.error.message += f" ({failed.error.message})"
            raise RequestFailed(reply) from None

        interrupt = interruptible()
        watching = asyncio.create_task(self._watch(group, leader, address, interrupt.fire))
        try:
            async with interrupt:
                left_s = deadline - self._clock.now()
                data = await self._clients.unary(address, path, forwarded.SerializeToString(), left_s)
                return response_type.FromString(data)
        except TransportError as failed:
            raise RequestFailed(Reply(error=_forwarding_error(leader, failed.error))) from None
        except DecodeError:
            why = f"the response from {leader} is not a valid {response_type.DESCRIPTOR.name}"
            raise RequestFailed(Reply(error=to_wire(Status.INTERNAL, why))) from None
        finally:
            watching.cancel()

        # This is reached only if `_watch` has interrupted the request, which the leader may have executed.
        raise RequestFailed(errors.connection_lost(leader, surely_not_done=False))

    @property
    def _check_timeout_s(self) -> float:
        """The timeout of a check. An operator who has slow links has raised the election timeout."""
        return max(CHECK_TIMEOUT_S, self._local.groups[SYSTEM_GROUP].replica.config.election_timeout_s)

    async def _check(self, address: str, timeout_s: float) -> None:
        """Raise TransportError unless a node of this cluster responds at an address."""
        checked = OneCluster(self._clients, self._local.groups[SYSTEM_GROUP].cluster)
        await checked.unary(address, SHARDS.path, b"", timeout_s)

    async def _watch(self, group: int, leader: str, address: str, abandon: Callable[[], object]) -> None:
        """Call `abandon` once another node leads the group, and the previous leader does not respond.

        The connection to a frozen node stays open, so the request would otherwise wait for its whole timeout. A
        previous leader that is running reports the outcome itself.
        """
        while True:
            await self._clock.sleep(WATCH_INTERVAL_S)
            if self._local.table.leader_of(group) in (leader, None):
                continue
            try:
                await self._check(address, self._check_timeout_s)
            except TransportError:
                abandon()
                return


def _forwarding_error(leader: str, error: Error) -> Error:
    """Return the error for the caller of a forwarded RPC that has failed with `error`."""
    if error.detail.reason or error.detail.surely_not_done:
        return error
    if error.code in (Status.UNAVAILABLE, Status.CANCELLED):  # The caller's own connection is intact.
        return errors.connection_lost(leader, surely_not_done=False).error
    return error
