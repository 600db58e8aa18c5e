"""Exchanges requests with nodes of the releases below feature level 10, which do not know the messages of `rpc.py`.

Those releases forward clients' requests over the client port. This node does the same when it sends to one of them, and
needs nothing special to receive. Their client port rejects the steps of two-phase commit, so steps travel as `Errand`
replica messages in both directions. Such a message can be lost or repeated, which every step tolerates. It cannot be
cancelled or relayed. A node of such a release cannot act as a relay either, because it sends no reports.

Nothing else in the node knows about these two paths. Delete this module when those releases are no longer supported.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random

from google.protobuf.message import DecodeError

from ostraka.clock import Clock
from ostraka.transport import Transport, TransportError
from ostraka.transport.connection import ConnectionPool
from ostraka.transport.identity import OneCluster
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.gateway.shard_client import Cancel, OnReply
from ostraka_server.levels import Level
from ostraka_server.logging_setup import fields
from ostraka_server.membership.directory import NodeRecord
from ostraka_server.peers.admission.handshake import Deliver, Handshake
from ostraka_server.peers.connections import Peers
from ostraka_server.wire.replica_pb2 import Errand, ErrandDone, Message, Request

RPC_LEVEL = Level.MEMBERSHIP
"""A node whose Hello reports at least this feature level understands `rpc.py`."""

ERRAND_TIMEOUT_S = 2.0
"""The timeout of an `Errand`, which is a step of two-phase commit that is sent to an older release."""

_ERRAND_LOST_S = 1.05 * ERRAND_TIMEOUT_S
"""The time after which an `Errand` without a reply counts as lost."""

log = logging.getLogger("ostraka.node")


class LegacyAdapter:
    """Wraps `Peers` so that requests also reach nodes of older releases. Implements `shard_client.Remote`."""

    def __init__(
        self,
        peers: Peers,
        handshake: Handshake,
        clients: Transport,
        addresses: Mapping[str, str],
        clock: Clock,
        random: Random,
    ) -> None:
        """Create the adapter. `clients` connects to the client ports, whose `addresses` are keyed by node."""
        self._peers = peers
        self._handshake = handshake
        self._levels = handshake.levels.known
        self._transport = OneCluster(clients)
        self._addresses = addresses
        self._clock = clock
        self._connections = ConnectionPool(self._transport, clock, on_failure=_log_failure)
        self._nonce = random.getrandbits(62)  # A reply to an earlier process must not match a current request.
        self._pending: dict[int, OnReply] = {}

    async def close(self) -> None:
        """Close the connections to the client ports."""
        await self._connections.close()

    def send(self, node: str, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel | None:
        """Send a call in the way that the node's release understands."""
        # The older ways are only for a node that has reported an old level and whose client address is known.
        if node not in self._levels or node not in self._addresses or self._levels[node].level >= RPC_LEVEL:
            return self._peers.request(node, call, on_reply, relay=relay)
        if call.spec.internal and not self._peers.is_reachable(node):
            return None

        self._nonce += 1
        self._pending[self._nonce] = on_reply
        if call.spec.internal:
            return self._send_errand(node, call, self._nonce)
        return self._send_to_client_port(node, call, self._nonce)

    def receive(self, deliver: Deliver, peer: NodeRecord, messages: Sequence[bytes]) -> None:
        """Handle the `Errand` requests among a node's replica messages, and pass the others to `deliver`."""
        if self._levels[peer.name].level < RPC_LEVEL:
            messages = [data for data in messages if not self._handle_errand(peer.name, data)]
        deliver(peer, messages)

    def _deliver_reply(self, nonce: int, reply: Reply) -> None:
        on_reply = self._pending.pop(nonce, None)
        if on_reply is not None:
            on_reply(reply)

    def _send_to_client_port(self, node: str, call: Call, nonce: int) -> Cancel:
        self._transport.cluster = self._transport.cluster or cluster_id(self._handshake.announcement.members)
        connection = self._connections.to(self._addresses[node])
        pending = connection.send(call.command, call.deadline, forwarded=True)

        def finish(future: asyncio.Future[Reply]) -> None:
            if not future.cancelled():
                self._deliver_reply(nonce, _with_reason(node, future.result()))

        def cancel() -> bool:
            self._pending.pop(nonce, None)
            pending.answer.cancel()
            connection.withdraw(pending)
            return pending.sent

        pending.answer.add_done_callback(finish)
        return cancel

    def _send_errand(self, node: str, call: Call, nonce: int) -> Cancel:
        now = self._clock.now()
        timeout_ms = max(1, int(1000 * min(call.deadline - now, ERRAND_TIMEOUT_S)))
        self._send_message(node, Message(errand=Errand(nonce=nonce, command=call.command, timeout_ms=timeout_ms)))

        # Nothing reports a lost message, so the call fails shortly after the receiver's own timeout.
        lost = errors.connection_lost(node, surely_not_done=False)
        self._clock.call_at(now + _ERRAND_LOST_S, partial(self._deliver_reply, nonce, lost))

        def cancel() -> bool:
            self._pending.pop(nonce, None)
            return True  # The message has been sent, so the step may still take effect.

        return cancel

    def _handle_errand(self, node: str, data: bytes) -> bool:
        """Handle a replica message if it is a valid `Errand` request or the reply to one, and return whether it was."""
        with suppress(DecodeError):
            message = Message.FromString(data)
            if message.HasField("errand"):
                errand = message.errand
                timeout_ms = min(errand.timeout_ms, int(1000 * ERRAND_TIMEOUT_S))
                request = Request(command=errand.command, timeout_ms=timeout_ms, internal=True)
                self._peers.serve(request, partial(self._reply_to_errand, node, errand.nonce))
                return True
            if message.HasField("errand_done"):
                self._deliver_reply(message.errand_done.nonce, Reply.FromString(message.errand_done.reply))
                return True
        return False

    def _reply_to_errand(self, node: str, nonce: int, reply: Reply) -> None:
        self._send_message(node, Message(errand_done=ErrandDone(nonce=nonce, reply=reply.SerializeToString())))

    def _send_message(self, node: str, message: Message) -> None:
        """Send an `Errand` or its reply. The receiver routes by keys, so the message may name any of its groups."""
        announcement = self._handshake.announcement
        ids = {member.node: dict(member.replicas)[SYSTEM_GROUP] for member in announcement.members}
        message.group = SYSTEM_GROUP
        message.sender = ids[announcement.identity.node]
        message.receiver = ids[node]
        self._peers.send(node, [message.SerializeToString()])


def _with_reason(node: str, reply: Reply) -> Reply:
    """Translate the failure of a stream, which has no reason. Otherwise the client would blame its own connection."""
    if not reply.HasField("error") or reply.error.detail.reason:
        return reply
    lost = errors.connection_lost(node, surely_not_done=reply.error.detail.surely_not_done)
    lost.error.message += f" ({reply.error.message})"
    return lost


def _log_failure(address: str, failure: TransportError) -> None:
    log.warning("cannot connect to forward requests", extra=fields(address=address, reason=failure.error.message))
