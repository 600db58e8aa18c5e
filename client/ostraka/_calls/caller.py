"""Sends calls to nodes, and retries them until they succeed, are rejected, are in doubt or time out.

The router makes the decisions, and this module executes them. It owns the connections, waits between attempts, and
refreshes the members and the shard layout when the router finds them stale. It never resends a key write that may have
been applied, because only the writer can do that safely. `failover.py` ends attempts that wait at the wrong node.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from ostraka._calls.detours import HEAD_START_S, Detours, TimedOpenings
from ostraka._calls.direct import DirectCall, DirectCalls, Sent
from ostraka._calls.discovery import REFRESH_TIMEOUT_S, Discovery
from ostraka._calls.failover import LONG_OVERDUE_S, OVERDUE_S, RECHECK_S, Checks, Failover
from ostraka._calls.hedging import HedgedReads
from ostraka._calls.meter import CallMeter
from ostraka._calls.reconnection import Reconnection
from ostraka._calls.suspension import Suspension
from ostraka._codec import SMALLEST_KEY
from ostraka._routing.failures import Failures, TimeoutWithoutLeader, no_node
from ostraka._routing.retries import BACKOFF_MAX_S
from ostraka._routing.router import Router
from ostraka.balancing import Endpoint
from ostraka.clock import Clock, interruptible
from ostraka.errors import (
    ClientClosed,
    DeadlineExceeded,
    OstrakaError,
    OutcomeUnknown,
    Retryable,
    Status,
    _OverloadedTimeout,
    from_wire,
    to_wire,
)
from ostraka.transport import INIT, MEMBERS, NODES, SHARDS, Method, Reconnectable, Transport, TransportError, process
from ostraka.transport.connection import ConnectionPool
from ostraka.transport.identity import OneCluster, OtherCluster
from ostraka.v1.cluster_pb2 import MembersRequest, MembersResponse, SplitRequest, TransferLeaderRequest
from ostraka.v1.common_pb2 import (
    DEADLINE,
    NO_LEADER,
    NOT_READY,
    OVERLOADED,
    SERIALIZABLE,
    SHUTTING_DOWN,
    ErrorDetail,
    ResponseHeader,
)
from ostraka.v1.exchange_pb2 import Command, Error, Reply
from ostraka.v1.kv_pb2 import RangeRequest

REFRESH_POLL_S: Final = 0.01
"""The interval at which a call that waits for a refresh checks whether it has finished."""
UNREACHABLE_WARNING_S: Final = 1.0
"""A call that has reached no node for this time logs a warning, and keeps trying."""
REPLY_MARGIN_MAX_S: Final = 0.25
"""The longest time before its deadline in which a call is not retried, because the outcome could become unknown."""

LIMITED_RECENTLY_S: Final = 1.0
"""A timeout is attributed to a user's limit if that limit still delayed a request this long before."""
HANDED_OFF_S: Final = 5.0
"""The time that a node has for a write whose client does not wait. It is long enough for an election."""

_LEADER_CHECKS: Final = OVERDUE_S, None
_HEDGED_CHECKS: Final = LONG_OVERDUE_S, RECHECK_S
"""A read is checked for a failed node only late, because hedging usually completes it first."""

_logger: Final = logging.getLogger("ostraka")

Result = TypeVar("Result")
Response = TypeVar("Response", bound=Message)


class ClusterCaller:
    """Executes the calls of one client on one event loop.

    Each method that takes a `timeout` ends within that many seconds, and raises OstrakaError if it fails.
    """

    def __init__(
        self,
        router: Router,
        transport: Transport,
        clock: Clock,
        meter: CallMeter,
        *,
        hedge: bool = False,
        reads_directly: bool = False,
        has_credentials: bool = False,
    ) -> None:
        """Create the object that sends and retries a client's calls.

        If `hedge` is true, reads are hedged at the p95 latency instead of after a second (`hedging.py`). If
        `reads_directly` is true, the balancing policy may be called on other threads than the loop's (`direct.py`).
        `has_credentials` means that the client is a user, who may not be allowed to read every key.
        """
        self.router = router
        self.meter = meter
        self.has_credentials = has_credentials
        self._nodes = router.nodes
        self._any_cluster = transport
        reconnectable = transport if isinstance(transport, Reconnectable) else None
        suspension = Suspension(transport, router, clock)
        self._transport = transport = OneCluster(suspension)
        self._clock = clock
        openings = TimedOpenings(transport, clock)
        self._connections = ConnectionPool(
            openings, clock, self._nodes.reported, _log_connection_failure, self._stream_ended
        )
        self._detours = Detours(self._nodes, self._connections, openings, clock)
        self._reconnection = Reconnection(
            router,
            self._connections,
            reconnectable,
            clock,
            is_suspended=suspension.is_active,
            has_credentials=has_credentials,
        )
        self._discovery = Discovery(
            router,
            self._connections,
            transport,
            clock,
            is_suspended=suspension.is_active,
            on_timeout=self._reconnection.check,
            connect_to_seeds=self._detours.connect_to_seeds,
            has_credentials=has_credentials,
        )
        self._hedged_reads = HedgedReads(router, self._connections, clock, early=hedge, probe=self._discovery.probe)
        self._failover = Failover(
            router,
            self._connections,
            transport,
            clock,
            self._reconnection.check,
            suspension.is_active,
            self._detours.not_needed.add,
        )
        self.direct = DirectCalls(router, self._connections)
        self._reads_directly = reads_directly and not hedge
        self._loop: asyncio.AbstractEventLoop | None = None  # The first call determines the loop.
        self._pauses: set[asyncio.Future[None]] = set()
        self._closed = False
        self.is_inherited = False
        """Whether the object belongs to the process from which this one was forked."""
        self.on_first_call: Callable[[], None] = lambda: None
        self._has_warned = False  # The warning is not repeated until a node has been reached.

    async def call(self, command: bytes, key: bytes, *, write: bool, timeout: float) -> Reply:
        """Send a serialized Command to the leader of the key's shard, and return its successful reply."""
        began = self._clock.now()
        sent = None

        # A lone blocking call does its own I/O, which saves two thread switches. After an error or a short silence,
        # this coroutine moves to the event loop, together with the request if that has been sent.
        direct = self.direct.current()
        if direct is not None:
            leader = self.router.usable_leader(key)
            if leader:
                reply = direct.exchange(leader, command, key, began, timeout, to_leader=True)
                if reply is not None:
                    return reply
            sent = await direct.hand_over()

        if sent is None:
            address = self._pick(key, began)
            # The first connection to a distant node can take longer than a detour through a connected one.
            if address not in self._detours.not_needed:
                sent = await self._send_or_detour(address, command, began + timeout, to_leader=True)
        if sent is not None:
            connection, _, _ = sent
            address = connection.address

        send = functools.partial(self._call, command, key)
        first = send(address, timeout, sent)
        return await self._retry(first, address, send, began, timeout, write=write, key=key)

    async def read_at_leader(self, command: bytes, key: bytes, *, timeout: float) -> Reply:
        """Send a serialized read to the leader of the key's shard, and count it in that node's statistics."""
        reply = await self.call(command, key, write=False, timeout=timeout)

        # Until its first refresh, the client knows only the configured endpoints.
        address = self.router.usable_leader(key) or self._nodes.seeds[0]
        self._nodes.at(address)._leader_reads += 1
        return reply

    async def read(self, command: bytes, key: bytes, *, timeout: float, is_small: bool = True) -> Reply:
        """Send a serialized read that starts at `key` to any replica, and return its successful reply.

        `is_small` means that the read needs almost no work, so a slow response suggests that the node is frozen.
        """
        began = self._clock.now()
        node = None
        sent = None

        # The steps are those of `call`, except that the balancer chooses the node.
        direct = self.direct.current()
        if direct is not None:
            if self._reads_directly:
                node = self.router.pick_to_read(key, began)
                reply = self._read_directly(direct, node, command, key, began, timeout)
                if reply is not None:
                    return reply
            sent = await direct.hand_over()

        if sent is None:
            self._check_usable()
        if node is None:
            node = self.router.pick_to_read(key, began)
        address = node.address
        if address not in self._detours.not_needed and sent is None and not self._nodes.is_users_choice(address):
            sent = await self._send_or_detour(address, command, began + timeout, to_leader=False)
            connection, _, _ = sent
            address = connection.address

        send = functools.partial(self._read, command, key, is_small)
        first = send(address, timeout, sent)
        return await self._retry(first, address, send, began, timeout, write=False, reads=key)

    async def hand_off(self, command: bytes, key: bytes, *, timeout: float) -> bool:
        """Send a write that a node finishes even if its client disconnects. Return whether a node has accepted it.

        A node submits the calls of a stream in order, so the response to a later local read serves as a receipt.
        """
        self._check_usable()
        address = self._detours.nearest(self.router.usable_leader(key))
        if address is None:
            return False

        connection, pending, began = self._send(address, command, HANDED_OFF_S, elsewhere=False)
        await self.pause(began + HEAD_START_S, pending.answer)
        if not pending.answer.done():
            # A read of only the revision needs no permission.
            read = RangeRequest(key=key or SMALLEST_KEY, count_only=True, without_count=True, strength=SERIALIZABLE)
            receipt = connection.send(Command(range=read).SerializeToString(), began + timeout).answer
            await asyncio.wait((receipt, pending.answer), return_when=asyncio.FIRST_COMPLETED)
            if not pending.answer.done() and receipt.result().HasField("range"):
                return True
            await self.pause(began + timeout, pending.answer)
        return pending.answer.done() and not pending.answer.result().HasField("error")

    async def find_replica(self, command: bytes, key: bytes, *, timeout: float) -> tuple[Reply, str]:
        """Send a serialized read to any replica without hedging. Return its reply, and the address that served it."""

        async def send(address: str, remaining: float) -> tuple[Reply, str]:
            return await self._poll(address, command, key, remaining, OVERDUE_S), address

        self._check_usable()
        began = self._clock.now()
        address = self.router.pick_to_read(key, began).address
        return await self._retry(send(address, timeout), address, send, began, timeout, write=False, reads=key)

    async def long_poll(
        self, address: str, command: bytes, key: bytes, timeout: float, attempt: int, check_s: float = LONG_OVERDUE_S
    ) -> Reply | None:
        """Make one attempt of a read that waits at a replica. Return None, after a backoff, if it may be retried.

        `attempt` counts the tries from 1. `check_s` is the interval at which failover checks the replica's node.
        """
        self._check_usable()
        try:
            return await self._poll(address, command, key, timeout, check_s)
        except TransportError as failed:
            now = self._clock.now()
            step = self.router.after_failure(failed.error, address, None, write=False, attempt=attempt, now=now)
            self._suspect_stream(address, failed.error, step, attempt, now - timeout)

        self._check_usable()
        self._discovery.poll()
        if isinstance(step, float):
            await self.pause(now + step)
        elif not isinstance(step, Retryable):
            raise step
        return None

    async def call_any(self, method: Method[Response], request: Message, *, write: bool, timeout: float) -> Response:
        """Make a unary call that any node can serve."""
        is_repeatable = not write or _is_idempotent(request)
        is_in_doubt = False

        async def send(address: str, remaining: float) -> Response:
            nonlocal is_in_doubt
            if write:
                remaining -= await self._seconds_to_reach(address, remaining, needs_cluster=method is not INIT)
            if not is_repeatable:
                response = await method.call(self._transport, address, request, remaining)
            else:
                outcome = await self._call_unary(method, request, address, remaining)
                if isinstance(outcome, Error):
                    is_in_doubt = write
                    outcome.detail.surely_not_done = True  # This permits a retry. The doubt is reported below.
                    raise TransportError(outcome)
                response = outcome
            self._reached(address)
            return response

        began = self._clock.now()
        address = self._pick(None, began)
        try:
            return await self._retry(send(address, timeout), address, send, began, timeout, write=write)
        except OstrakaError as error:
            if is_in_doubt and not isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"an attempt got no response; then {error.what}: {error.why}") from None
            raise

    async def call_leader(
        self,
        method: Method[Response],
        request: Callable[[], Message],
        key: bytes,
        *,
        write: bool,
        timeout: float,
        is_long_poll: bool = False,
    ) -> Response:
        """Make a unary call to the leader of the key's shard. `request` returns the request of each attempt."""
        checks = (LONG_OVERDUE_S, LONG_OVERDUE_S) if is_long_poll else _LEADER_CHECKS

        async def send(address: str, remaining: float) -> Response:
            outcome = await self._call_unary(method, request(), address, remaining, key, checks)
            if isinstance(outcome, Error):
                raise TransportError(outcome)
            header: ResponseHeader = outcome.header  # type: ignore[attr-defined]
            self.router.record_leader_response(key, header.shard, header.node)
            self._reached(address)
            return outcome

        began = self._clock.now()
        address = self._pick(key, began)
        return await self._retry(send(address, timeout), address, send, began, timeout, write=write, key=key)

    async def call_node(self, address: str, method: Method[Response], request: Message, *, timeout: float) -> Response:
        """Make one attempt of a read-only unary call to a specific node, which may belong to any cluster."""
        self._check_usable()
        try:
            return await method.call(self._any_cluster, address, request, timeout)
        except TransportError as failed:
            if self._closed:
                raise ClientClosed("close() was called during the call") from None
            raise from_wire(failed.error, write=False, origin=address) from None

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    @property
    def is_unused(self) -> bool:
        """Whether no call has been made."""
        return self._loop is None

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the first call, or None before it."""
        return self._loop

    @property
    def is_active(self) -> bool:
        """Whether a call has been made, and neither this object nor its event loop has been closed since."""
        return self._loop is not None and not self._closed and not self._loop.is_closed()

    @property
    def is_limited(self) -> bool:
        """Whether a limit has recently delayed this client's user."""
        overload = self.router.overload
        if overload is None or not self.has_credentials:
            return False
        delayed_until, _ = overload
        return self._clock.now() <= delayed_until + LIMITED_RECENTLY_S

    def timed_out(self, why: str, detail: ErrorDetail | None = None) -> DeadlineExceeded:
        """Return the exception for a timeout. If a limit was delaying the user, it is an `Overloaded` that names it.

        A call of several requests can spend its time on rejections of other requests than the one that times out.
        """
        if self.is_limited and (overload := self.router.overload) is not None:
            _, rejection = overload
            return _OverloadedTimeout(f"{why}; {rejection.why}", detail=rejection.detail)
        return DeadlineExceeded(why, detail=detail)

    def disown(self) -> None:
        """Reject all further calls, because the process was forked and the connections belong to its parent."""
        self._closed = self.is_inherited = True

    def learn_from(self, other: ClusterCaller) -> None:
        """Start with the cluster and the members that a caller on another thread knows."""
        self._transport.cluster = other.cluster
        self.router.update(other.router._members, ())  # The nodes at the endpoints may have been removed.
        self.router.stale = True

    def take_over(self, ended: ClusterCaller) -> None:
        """Continue the work of a caller whose event loop has ended, and whose router this one has received."""
        self._transport.cluster = ended.cluster
        self._discovery.take_over(ended._discovery)

    async def refresh_if_overdue(self, seconds: float) -> None:
        """Spend up to `seconds` on a refresh if the recent event loops were all too short to complete one."""
        if self._discovery.claim_overdue_refresh():
            await self.refresh(self._clock.now() + seconds)

    def close_unused(self) -> None:
        """Close an object that has made no call, or whose event loop has been closed."""
        self._closed = True

    def check_open(self) -> None:
        """Raise ClientClosed if no further calls are possible."""
        if self.is_inherited:
            raise ClientClosed("this object was created before the process was forked: create it again in the child")
        if self._closed:
            raise ClientClosed("close() was called")

    @property
    def cluster(self) -> int:
        """The id of the cluster that the client uses, or 0 if it is unknown. It changes if the cluster is replaced."""
        return self._transport.cluster

    def key_in(self, shard: int) -> bytes | None:
        """Return the first key of a shard. If the shard is unknown, start a refresh and return None."""
        key = self.router.key_in(shard)
        if key is None:
            self.router.stale = True
            self._discovery.poll(is_awaited=True)
        return key

    async def refresh(self, until: float) -> bool:
        """Refresh the client's copy of the shard layout, and return whether that has succeeded by the time `until`."""
        self.router.stale = True
        while self.router.stale and self._clock.now() < until and not self._closed:
            self._discovery.poll(is_awaited=True)
            await self.pause(min(until, self._clock.now() + REFRESH_POLL_S))
        return not self.router.stale

    async def wait_for_first_refresh(self, until: float) -> None:
        """Wait until the first request for the shard layout has succeeded or failed, but no longer than `until`."""
        self._check_usable()
        self._discovery.is_awaited = True
        refreshing = self._discovery.first_refresh()
        if not refreshing.done():
            await self.pause(until, refreshing)

    async def pause(self, until: float, task: asyncio.Future[Any] | None = None) -> None:
        """Wait until the time `until`, until `task` has ended, or until the client is closed."""
        if self._closed:
            return
        pause = asyncio.get_running_loop().create_future()
        timer = self._clock.call_at(until, functools.partial(_end, pause))
        self._pauses.add(pause)
        if task is not None:
            task.add_done_callback(lambda _: _end(pause))
        try:
            await pause
        finally:
            self._pauses.discard(pause)
            timer.cancel()

    async def close(self) -> None:
        """End every call and connection."""
        self.check_loop()
        self._closed = True
        self._detours.close()
        for pause in self._pauses:
            _end(pause)
        await self._discovery.close()
        await self._hedged_reads.close()
        await self._failover.close()
        await self._reconnection.close()
        await self._connections.close()
        await self._transport.close()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """Return this object's event loop. Raises RuntimeError if another loop is running.

        Connections belong to the loop on which they were created. On any other loop, they fail at random or hang.
        """
        running = asyncio.get_running_loop()
        if self._loop is None:
            process.check_threads()
            self._loop = running
            self._discovery.resume()
            self.on_first_call()
        elif self._loop is not running:
            raise RuntimeError("this object was started on another event loop: create it again on this one")
        return running

    # -- attempts, which raise TransportError if they fail

    def _send(self, address: str, command: bytes, timeout: float, *, elsewhere: bool) -> Sent:
        connection = self._connections.to(address)
        began = self._clock.now()
        return connection, connection.send(command, began + timeout, elsewhere=elsewhere), began

    async def _send_or_detour(self, address: str, command: bytes, deadline: float, *, to_leader: bool) -> Sent:
        def send_to(chosen: str) -> Sent:
            elsewhere = not to_leader or self._nodes.has_alternative(chosen)
            return self._send(chosen, command, deadline - self._clock.now(), elsewhere=elsewhere)

        return await self._detours.send(address, send_to)

    async def _attempt(
        self, sent: Sent, key: bytes | None, checks: Checks, command: bytes = b""
    ) -> tuple[Reply, ResponseHeader]:
        """Wait for the successful reply to a request, and return it with its header. Raises TransportError.

        Failover monitors the request meanwhile. The other arguments are those of `Failover.watch`.
        """
        connection, pending, began = sent
        abandon = functools.partial(connection.abandon, pending)
        attempt = self._failover.watch(connection.address, key, began, abandon, checks, command)
        try:
            reply = await pending.answer
        except asyncio.CancelledError:
            connection.withdraw(pending)
            raise
        finally:
            self._failover.forget(attempt)

        result = reply.WhichOneof("result")
        if result is None or result == "error":
            if attempt.node_lacks_leader and reply.error.detail.reason == DEADLINE:
                raise TimeoutWithoutLeader(reply.error)
            raise TransportError(reply.error)
        return reply, getattr(reply, result).header

    def _read_directly(
        self, direct: DirectCall, node: Endpoint, command: bytes, key: bytes, began: float, timeout: float
    ) -> Reply | None:
        reply = direct.exchange(node.address, command, key, began, timeout, to_leader=False)
        if reply is not None:
            now = self._clock.now()
            node.served(now, now - began)
            self._hedged_reads.earn()
        return reply

    async def _call(self, command: bytes, key: bytes, address: str, timeout: float, sent: Sent | None = None) -> Reply:
        """Make one attempt of a call that needs the leader, or complete the one that was `sent`."""
        if sent is None:
            # A node without a leader soon rejects a call that can go elsewhere, and holds others through the election.
            sent = self._send(address, command, timeout, elsewhere=self._nodes.has_alternative(address))
        reply, header = await self._attempt(sent, key, _LEADER_CHECKS, command)

        # The header names the leader even if the call was forwarded, so the next call can go there directly.
        self.router.record_leader_response(key, header.shard, header.node)
        self._reached(address)
        return reply

    async def _call_unary(
        self,
        method: Method[Response],
        request: Message,
        address: str,
        timeout: float,
        key: bytes | None = None,
        checks: Checks = _LEADER_CHECKS,
    ) -> Response | Error:
        """Make one attempt of a unary call. Return its response, or the reason for abandoning it."""
        interrupt = interruptible()
        reasons = list[Error]()

        def abandon(reason: Error) -> None:
            reasons.append(reason)
            interrupt.fire()

        attempt = self._failover.watch(address, key or self._key_of(request), self._clock.now(), abandon, checks)
        attempt.is_query = method in (MEMBERS, SHARDS, NODES)
        try:
            async with interrupt:
                response = await method.call(self._transport, address, request, timeout)
        finally:
            self._failover.forget(attempt)
        if interrupt.has_fired:
            return reasons[0]
        if isinstance(response, MembersResponse):
            self._require_member(response)
        return response

    def _require_member(self, response: MembersResponse) -> None:
        """Raise TransportError if a removed node sent this list. Only the addresses in it are reliable."""
        node = response.header.node
        if node and response.members and all(member.node != node for member in response.members):
            self.router.update(response.members, ())
            why = f"node {node} was removed from the cluster: send the request to another node"
            raise TransportError(to_wire(Status.UNAVAILABLE, why, reason=SHUTTING_DOWN, surely_not_done=True))

    def _key_of(self, request: Message) -> bytes | None:
        """Return a key of the shard to whose leader a node forwards this administrative request, if there is one."""
        if isinstance(request, TransferLeaderRequest):
            return self.router.key_in(request.shard)
        return request.key if isinstance(request, SplitRequest) else None

    async def _read(
        self, command: bytes, key: bytes, is_small: bool, address: str, timeout: float, sent: Sent | None = None
    ) -> Reply:
        """Make one attempt of a read, or complete the one that was `sent`."""
        if sent is None:
            sent = self._send(address, command, timeout, elsewhere=True)
        connection, pending, began = sent
        node = self._nodes.at(address)
        node.asked(began)

        # If the node is slow, a copy of the read goes to a second node, whose reply can complete this attempt.
        error = None
        self._hedged_reads.begin(pending, node, connection, key, began, is_small=is_small)
        try:
            reply, header = await self._attempt(sent, key, _HEDGED_CHECKS)
        except asyncio.CancelledError:
            node.withdrawn()
            raise
        except TransportError as failed:
            error = failed.error
        finally:
            now = self._clock.now()
            faster_node = self._hedged_reads.end(pending, now - began)

        if faster_node is not None:  # The router must not conclude from this reply that `node` has responded.
            node.outrun(now, now - began)
            if error is not None:
                raise from_wire(error, write=False, origin=faster_node.address)
            self.router.record_read(key, header, faster_node.address, now)
            return reply

        if error is not None:
            if error.detail.reason == DEADLINE:
                self._nodes.eject_if_silent(node, now)
            if error.detail.reason == NO_LEADER:  # The node has responded, although slowly.
                node.answered(now, now - began)
                self.router.record_no_leader(node, key, now)
            else:
                node.failed()
            raise TransportError(error)

        node.answered(now, now - began)
        self.router.record_read(key, header, address, now)
        self._reached(address)
        return reply

    async def _poll(self, address: str, command: bytes, key: bytes, timeout: float, check_s: float) -> Reply:
        """Make one attempt of a watch's request, whose latency says nothing about the node."""
        sent = self._send(address, command, timeout, elsewhere=True)
        connection, _, _ = sent
        connection.long_polls += 1
        try:
            reply, header = await self._attempt(sent, None, (check_s, check_s))
        except TransportError as failed:
            if failed.error.detail.reason == NO_LEADER:
                self.router.record_no_leader(self._nodes.at(address), key, self._clock.now())
            raise
        finally:
            connection.long_polls -= 1

        if not reply.HasField("changes"):  # The node has violated the protocol.
            raise TransportError(reply.error)
        self.router.record_read(key, header, address, self._clock.now())
        self._reached(address)
        return reply

    async def _retry(
        self,
        attempt: Awaitable[Result],
        address: str,
        send: Callable[[str, float], Awaitable[Result]],
        began: float,
        timeout: float,
        *,
        write: bool,
        key: bytes | None = None,
        reads: bytes | None = None,
    ) -> Result:
        """Return the result of a call's first `attempt`, which goes to `address`, or of a later one that `send` makes.

        For a call that needs a leader, `key` selects the shard. For a read that any replica can serve, `reads` does.
        """
        failures = None
        retried_at = None
        while True:
            try:
                return await attempt
            except TransportError as failed:
                failures = failures or Failures()
                failures.add(address, failed)

            now = self._clock.now()
            deadline = began + timeout
            took_s = 0.0 if retried_at is None else now - retried_at  # The first attempt may include connecting.
            pause = self._pause_after(failures, key, now, took_s, write=write, timeout=timeout, deadline=deadline)
            if pause > 0:
                await self.pause(now + pause)
                now = self._clock.now()

            self._check_usable()
            address = self.router.pick(key, now) if reads is None else self.router.pick_to_read(reads, now).address
            retried_at = now
            self.meter.count_retry()
            attempt = send(address, deadline - now)

    def _pause_after(
        self,
        failures: Failures,
        key: bytes | None,
        now: float,
        took_s: float,
        *,
        write: bool,
        timeout: float,
        deadline: float,
    ) -> float:
        """Return the number of seconds to wait before a failed call is retried. Raises OstrakaError if it is not.

        `took_s` is the duration of the previous retry, or 0 if there was none.
        """
        error = failures.error
        address = failures.address
        attempt = failures.count
        heard_at = -math.inf if failures.lacks_leader(address) else self._connections.heard_at(address)
        step = self.router.after_failure(error, address, key, write=write, attempt=attempt, now=now, heard_at=heard_at)

        if key is None and error.detail.reason == NO_LEADER and not self._nodes.is_ejected(address):
            self._discovery.probe(address)
        self._suspect_stream(address, error, step, attempt, deadline - timeout)
        self._discovery.poll()

        if self._closed and isinstance(step, float | Retryable):
            raise ClientClosed("close() was called during the call")
        if isinstance(step, DeadlineExceeded) and failures.has_cause:
            # The causes of earlier failures explain more than the last attempt's timeout.
            raise self._out_of_time(failures, timeout)
        if type(step) is DeadlineExceeded:
            step = self.timed_out(step.why, step.detail)
        if isinstance(step, OstrakaError):
            try:
                raise step
            finally:
                del step  # The exception would otherwise form a reference cycle with this frame.

        # A retry that is too late for its response would turn a definite rejection into an unknown outcome.
        margin_s = 2 * took_s if write else 0.0
        if error.detail.retry_after_ms and self.is_limited:
            step += self.router.backoff(attempt)  # Otherwise all waiting calls would compete for each free slot.
            margin_s = REPLY_MARGIN_MAX_S  # A node delays its replies to a user over a limit.
        latest = deadline - min(margin_s, REPLY_MARGIN_MAX_S, timeout / 2)

        if now + step >= latest and latest - now > BACKOFF_MAX_S:
            step = (latest - now) / 2  # Leave time for one more attempt.
        if now + step >= latest:
            raise self._out_of_time(failures, timeout)

        began = deadline - timeout
        if now - began >= UNREACHABLE_WARNING_S and not self._has_warned:
            self._warn_unreachable(deadline - now)
        return step

    def _suspect_stream(
        self, address: str, error: Error, step: float | OstrakaError, attempt: int, began: float
    ) -> None:
        """Check the stream of a failed attempt if a new one could do better. `step` is the router's decision.

        A new stream to a load balancer may reach another node. To any other address, it helps only if a proxy has lost
        its connection to the node, in which case nothing has arrived since the call `began`. A first failure needs no
        check if the call is retried. Neither does an overloaded node, unless it rejects the stream itself.
        """
        connection = self._connections.existing(address)
        if error.detail.reason == OVERLOADED and not (connection and connection.was_rejected):
            return
        is_timeout = error.detail.reason == DEADLINE
        is_silent = is_timeout and self._connections.heard_at(address) < began
        persists = is_timeout or (attempt > 1 and isinstance(step, float | Retryable | OutcomeUnknown))
        if is_silent or (persists and self._nodes.is_shared(address)):
            self._reconnection.check(address)

    def _out_of_time(self, failures: Failures, timeout: float) -> OstrakaError:
        """Return the exception for a call that is not retried again.

        A proxy's denial is transient like its other responses. If it has never let this client through, however, the
        client's credentials are the likely cause.
        """
        denial = None if self._connections.has_heard else failures.as_denial()
        return denial or failures.as_timeout(timeout, self._nodes.unreachable)

    def _warn_unreachable(self, left: float) -> None:
        if reasons := self._nodes.unreachable:
            self._has_warned = True
            text = "%s; trying for %.3g s more. `ostraka dev` starts a cluster on this machine"
            _logger.warning(text, no_node(reasons), left)

    def _pick(self, key: bytes | None, now: float) -> str:
        self._check_usable()
        return self.router.pick(key, now)

    def _check_usable(self) -> None:
        self.check_open()
        self.check_loop()

    def _stream_ended(self) -> None:
        self._discovery.refresh()  # The node may have been removed from the cluster.

    def _reached(self, address: str) -> None:
        """Record that the node at `address` has responded."""
        self.router.budget.earn()
        if not self.router.is_up_to_date:
            self._nodes.reached(address)
            self._discovery.poll()
            self._has_warned = False

    async def _seconds_to_reach(self, address: str, timeout: float, *, needs_cluster: bool) -> float:
        """Check that a node responds before sending it a unary write, and return the time that the check took.

        If a unary call fails, it is unknown whether it was sent. If this check raises TransportError instead, the write
        was definitely not sent.
        """
        began = self._clock.now()
        try:
            await MEMBERS.call(self._transport, address, MembersRequest(), min(REFRESH_TIMEOUT_S, timeout / 2))
        except TransportError as failed:
            if failed.error.code == Status.UNAUTHENTICATED or failed.error.detail.reason == OVERLOADED:
                failed.error.detail.surely_not_done = True  # The node has responded.
                raise
            if needs_cluster or failed.error.detail.reason != NOT_READY:
                why = f"the node cannot be reached: {failed.error.message}"
                error = to_wire(Status.UNAVAILABLE, why, surely_not_done=True)
                error.detail.original_status = failed.error.detail.original_status
                raise TransportError(error) from None
        return self._clock.now() - began


def _log_connection_failure(address: str, failure: TransportError) -> None:
    level = logging.WARNING if isinstance(failure, OtherCluster) else logging.INFO
    _logger.log(level, "cannot use %s: %s", address, failure.error.message)


def _is_idempotent(request: Message) -> bool:
    """Whether an administrative request may be sent twice. Splitting a shard in the middle would split it again."""
    return not isinstance(request, SplitRequest) or bool(request.key)


def _end(pause: asyncio.Future[None]) -> None:
    if not pause.done():
        pause.set_result(None)
