"""Makes single attempts of calls. An attempt is one request to one node.

An attempt returns a successful response or raises TransportError, and `caller.py` then decides about a retry. While it
waits, `failover.py` may abandon it, and `hedging.py` may complete a read with the reply of a second node.
"""

import asyncio
import functools
from collections.abc import Callable
from typing import Final

from google.protobuf.message import Message

from ostraka._core.calls.direct import DirectCall, Sent
from ostraka._core.calls.failover import LONG_OVERDUE_S, OVERDUE_S, RECHECK_S, Checks, Failover
from ostraka._core.calls.hedging import HedgedReads
from ostraka._core.routing.failures import TimeoutWithoutLeader
from ostraka._core.routing.router import Router
from ostraka._transport import MEMBERS, NODES, SHARDS, Method, Transport, TransportError
from ostraka._transport.connection import ConnectionPool
from ostraka._util.clock import Clock, interruptible
from ostraka.balancing import Endpoint
from ostraka.errors import Status, from_wire, to_wire
from ostraka.v1.cluster_pb2 import MembersRequest, MembersResponse, SplitRequest, TransferLeaderRequest
from ostraka.v1.common_pb2 import DEADLINE, NO_LEADER, NOT_READY, OVERLOADED, SHUTTING_DOWN, ResponseHeader
from ostraka.v1.exchange_pb2 import Error, Reply

_LEADER_CHECKS: Final = Checks(first_s=OVERDUE_S, interval_s=None)
_LONG_POLL_CHECKS: Final = Checks(first_s=LONG_OVERDUE_S, interval_s=LONG_OVERDUE_S)
_HEDGED_CHECKS: Final = Checks(first_s=LONG_OVERDUE_S, interval_s=RECHECK_S)
"""A read is checked for a failed node only late, because hedging usually completes it first."""


class AttemptAbandoned(TransportError):
    """Failover has ended a unary attempt that had no response. The node may still execute the request."""


class Attempts:
    """Sends one client's requests, waits for the responses, and reports the nodes' health to the router."""

    def __init__(
        self,
        router: Router,
        connections: ConnectionPool,
        transport: Transport,
        clock: Clock,
        failover: Failover,
        hedged_reads: HedgedReads,
        *,
        on_success: Callable[[str], None],
    ) -> None:
        """`on_success` is called with the node's address after each successful attempt on a stream."""
        self._router = router
        self._nodes = router.nodes
        self._connections = connections
        self._transport = transport
        self._clock = clock
        self._failover = failover
        self._hedged_reads = hedged_reads
        self._on_success = on_success

    # -- commands on a stream

    def send(self, address: str, command: bytes, timeout: float, *, elsewhere: bool) -> Sent:
        """Queue a command for a node, without waiting for its reply.

        `elsewhere` says that the call could go to another node. A node without a leader soon rejects such a call, and
        holds other calls through the election.
        """
        connection = self._connections.to(address)
        began = self._clock.now()
        return connection, connection.send(command, began + timeout, elsewhere=elsewhere), began

    async def at_leader(
        self, command: bytes, key: bytes, address: str, timeout: float, sent: Sent | None = None
    ) -> Reply:
        """Make one attempt of a call that needs the leader, or complete the one that was already `sent`."""
        if sent is None:
            sent = self.send(address, command, timeout, elsewhere=self._nodes.has_alternative(address))
        reply, header = await self._await_reply(sent, key, _LEADER_CHECKS, command)

        # The header names the leader even if the call was forwarded, so the next call can go there directly.
        self._router.record_leader_response(key, header.shard, header.node)
        self._on_success(address)
        return reply

    async def read(
        self, command: bytes, key: bytes, is_small: bool, address: str, timeout: float, sent: Sent | None = None
    ) -> Reply:
        """Make one attempt of a read at any replica, or complete the one that was already `sent`.

        If the node is slow, a copy of the read goes to a second node, whose reply can complete this attempt. A
        rejection by that node is permanent, so it is raised as an OstrakaError, which ends the call.
        """
        if sent is None:
            sent = self.send(address, command, timeout, elsewhere=True)
        connection, pending, began = sent
        node = self._nodes.at(address)
        node.asked(began)

        self._hedged_reads.begin(pending, node, connection, key, began, is_small=is_small)
        try:
            reply, header = await self._await_reply(sent, key, _HEDGED_CHECKS)
        except TransportError as failed:
            raise self._end_failed_read(sent, node, key, failed.error) from None
        except BaseException as interruption:
            if isinstance(interruption, asyncio.CancelledError):
                node.withdrawn()
            self._hedged_reads.end(pending, self._clock.now() - began)
            raise

        now = self._clock.now()
        faster_node = self._hedged_reads.end(pending, now - began)
        if faster_node is None:
            node.answered(now, now - began)
            self._router.record_read(key, header, address, now)
            self._on_success(address)
        else:  # The router must not conclude from this reply that `node` has responded.
            node.outrun(now, now - began)
            self._router.record_read(key, header, faster_node.address, now)
        return reply

    def _end_failed_read(self, sent: Sent, node: Endpoint, key: bytes, error: Error) -> Exception:
        """Record that a read at `node` has ended with `error`, and return the exception to raise."""
        _, pending, began = sent
        now = self._clock.now()
        faster_node = self._hedged_reads.end(pending, now - began)
        if faster_node is not None:
            node.outrun(now, now - began)
            return from_wire(error, write=False, origin=faster_node.address)

        if error.detail.reason == DEADLINE:
            self._nodes.eject_if_silent(node, now)
        if error.detail.reason == NO_LEADER:  # The node has responded, although slowly.
            node.answered(now, now - began)
            self._router.record_no_leader(node, key, now)
        else:
            node.failed()
        return TransportError(error)

    def read_directly(
        self, direct: DirectCall, node: Endpoint, command: bytes, key: bytes, began: float, timeout: float
    ) -> Reply | None:
        """Try a read on the calling thread (`direct.py`). Return None if the event loop has to continue it."""
        reply = direct.exchange(node.address, command, key, began, timeout, to_leader=False)
        if reply is not None:
            now = self._clock.now()
            node.served(now, now - began)
            self._hedged_reads.earn()
        return reply

    async def poll(
        self, address: str, command: bytes, key: bytes, timeout: float, check_s: float, sent: Sent | None = None
    ) -> Reply:
        """Make one attempt of a watch's request, or complete the one that was already `sent`.

        The request waits for changes, so its latency is not recorded.
        """
        if sent is None:
            sent = self.send(address, command, timeout, elsewhere=True)
        connection, _, _ = sent
        connection.long_polls += 1
        try:
            checks = Checks(first_s=check_s, interval_s=check_s)
            reply, header = await self._await_reply(sent, key=None, checks=checks)  # A watch depends on no leader.
        except TransportError as failed:
            if failed.error.detail.reason == NO_LEADER:
                self._router.record_no_leader(self._nodes.at(address), key, self._clock.now())
            raise
        finally:
            connection.long_polls -= 1

        if not reply.HasField("changes"):  # The node has violated the protocol.
            raise TransportError(reply.error)
        self._router.record_read(key, header, address, self._clock.now())
        self._on_success(address)
        return reply

    async def _await_reply(
        self, sent: Sent, key: bytes | None, checks: Checks, command: bytes = b""
    ) -> tuple[Reply, ResponseHeader]:
        """Wait for the successful reply to a request, and return it with its header.

        Failover monitors the request meanwhile. `key`, `checks` and `command` are the arguments of `Failover.watch`.
        """
        connection, pending, began = sent
        abandon = functools.partial(connection.abandon, pending)
        monitored = self._failover.watch(connection.address, key, began, abandon, checks, command)
        try:
            reply = await pending.answer
        except asyncio.CancelledError:
            connection.withdraw(pending)
            raise
        finally:
            self._failover.forget(monitored)

        result = reply.WhichOneof("result")
        if result is None or result == "error":
            if (time := reply.error.detail.time) > self._router.seen.highest:
                self._router.seen.highest = time
            if monitored.node_lacks_leader and reply.error.detail.reason == DEADLINE:
                raise TimeoutWithoutLeader(reply.error)
            raise TransportError(reply.error)
        header = getattr(reply, result).header
        if header.time and header.time > self._router.seen.highest:
            self._router.seen.highest = header.time
        return reply, header

    # -- unary calls

    async def unary[Response: Message](
        self,
        method: Method[Response],
        request: Message,
        address: str,
        timeout: float,
        *,
        key: bytes | None = None,
        is_long_poll: bool = False,
        is_write: bool = False,
    ) -> Response:
        """Make one attempt of a unary call. Raises AttemptAbandoned if failover ends it.

        `key` selects the shard whose leader the call depends on.
        """
        interrupt = interruptible()
        reasons = list[Error]()  # Failover adds at most one, because it forgets an attempt when it abandons it.

        def abandon(reason: Error) -> None:
            reasons.append(reason)
            interrupt.fire()

        checks = _LONG_POLL_CHECKS if is_long_poll else _LEADER_CHECKS
        monitored = self._failover.watch(address, key or self._key_of(request), self._clock.now(), abandon, checks)
        monitored.is_query = method in (MEMBERS, SHARDS, NODES)
        monitored.is_unary_write = is_write
        try:
            async with interrupt:
                response = await method.call(self._transport, address, request, timeout)
        finally:
            self._failover.forget(monitored)

        if interrupt.has_fired:
            raise AttemptAbandoned(reasons[0])
        if isinstance(response, MembersResponse):
            self._reject_removed_node(response)
        return response

    async def check_reachable(self, address: str, timeout: float, *, needs_cluster: bool) -> float:
        """Check that a node responds before sending it a unary write, and return the seconds that the check took.

        If a unary call fails, it is unknown whether it was sent. If this check raises TransportError instead, the write
        was definitely not sent. Unless `needs_cluster` is true, a node that is not ready yet passes the check.
        """
        began = self._clock.now()
        try:
            await MEMBERS.call(self._transport, address, MembersRequest(), timeout)
        except TransportError as failed:
            # These errors come from a running node, so they keep their messages. The caller receives them as errors of
            # the write, which has not been sent.
            if failed.error.code == Status.UNAUTHENTICATED or failed.error.detail.reason == OVERLOADED:
                failed.error.detail.surely_not_done = True
                raise
            if needs_cluster or failed.error.detail.reason != NOT_READY:
                why = f"the node cannot be reached: {failed.error.message}"
                error = to_wire(Status.UNAVAILABLE, why, surely_not_done=True)
                error.detail.original_status = failed.error.detail.original_status
                raise TransportError(error) from None
        return self._clock.now() - began

    def _reject_removed_node(self, response: MembersResponse) -> None:
        """Raise TransportError if a removed node sent this list. The router still learns the addresses in it."""
        node = response.header.node
        if node and response.members and all(member.node != node for member in response.members):
            self._router.update(response.members, shards=())
            why = f"node {node} was removed from the cluster: send the request to another node"
            raise TransportError(to_wire(Status.UNAVAILABLE, why, reason=SHUTTING_DOWN, surely_not_done=True))

    def _key_of(self, request: Message) -> bytes | None:
        """Return a key of the shard to whose leader a node forwards this administrative request, if there is one."""
        if isinstance(request, TransferLeaderRequest):
            return self._router.key_in(request.shard)
        return request.key if isinstance(request, SplitRequest) else None
