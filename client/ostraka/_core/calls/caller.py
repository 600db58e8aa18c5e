"""Sends calls to nodes, and retries them until they succeed, are rejected, are in doubt or time out.

Each call picks a node, makes an attempt there, and repeats both steps in `ClusterCaller._retry`:

- `_core/routing/router.py` picks the node.
- `attempts.py` sends one request, and waits for its response.
- `retry_policy.py` decides whether and when a failed attempt is repeated.

For a command on a stream, two shortcuts can send the request before `_retry` begins. The first attempt then receives
it as `sent`, and only waits for its response:

- A *direct* call is a lone blocking call that does its own I/O on the caller's thread (`direct.py`).
- A *detour* goes through a connected node while the first connection to the picked node is slow (`detours.py`).

A key write that may have been applied is never resent here, because only `writer.py` can do that safely.
"""

import asyncio
import functools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

from google.protobuf.message import Message

from ostraka._core.calls.attempts import AttemptAbandoned, Attempts
from ostraka._core.calls.detours import HEAD_START_S, Detours, TimedOpenings
from ostraka._core.calls.direct import DirectCalls, Sent, address_of
from ostraka._core.calls.discovery import REFRESH_TIMEOUT_S, Discovery
from ostraka._core.calls.failover import LONG_OVERDUE_S, OVERDUE_S, Failover
from ostraka._core.calls.hedging import HedgedReads
from ostraka._core.calls.meter import CallMeter
from ostraka._core.calls.reconnection import Reconnection
from ostraka._core.calls.retry_policy import FailingCall, RetryPolicy
from ostraka._core.calls.suspension import Suspension
from ostraka._core.routing.router import Router
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._transport import FORMING, Method, Reconnectable, Transport, TransportError
from ostraka._transport.connection import ConnectionPool
from ostraka._transport.identity import OneCluster, OtherCluster
from ostraka._util import process
from ostraka._util.clock import Clock
from ostraka.errors import (
    ClientClosed,
    DeadlineExceeded,
    OstrakaError,
    OutcomeUnknown,
    Retryable,
    _OverloadedTimeout,
    from_wire,
)
from ostraka.v1.cluster_pb2 import SplitRequest
from ostraka.v1.common_pb2 import SERIALIZABLE, ErrorDetail, ResponseHeader
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest

REFRESH_POLL_S: Final = 0.01
"""The interval at which a call that waits for a refresh checks whether it has finished."""
LIMITED_RECENTLY_S: Final = 1.0
"""A timeout is attributed to a user's limit if that limit still delayed a request this long before."""
HANDED_OFF_S: Final = 5.0
"""The time that a node has for a write whose client does not wait. It is long enough for an election."""

_logger: Final = logging.getLogger("ostraka")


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
        follows_new_cluster: bool = False,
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
        self._clock = clock
        self._reads_directly = reads_directly and not hedge  # Early hedging needs a timer of the event loop.

        self._loop: asyncio.AbstractEventLoop | None = None  # The first call determines the loop.
        self._pauses: set[asyncio.Future[None]] = set()
        """The futures for which calls of `pause` are waiting. `close` completes them."""
        self._closed = False
        self.is_inherited = False
        """Whether the object belongs to the process from which this one was forked."""
        self.on_first_call: Callable[[], None] = lambda: None
        """Called when the first call binds the object to its event loop."""

        # Each layer wraps the transport before it. Only `call_node` bypasses the check of the cluster's id.
        self._any_cluster = transport
        suspension = Suspension(transport, router, clock)
        self.follows_new_cluster = follows_new_cluster
        """Whether the client moves to any cluster that replaces its own, and not only to a finished restore."""
        self._transport = OneCluster(suspension, follows_any=follows_new_cluster)
        openings = TimedOpenings(self._transport, clock)
        self._connections = ConnectionPool(
            openings, clock, self._nodes.reported, _log_connection_failure, self._stream_ended
        )
        self.direct = DirectCalls(router, self._connections)

        # These components keep the connections and the router's knowledge usable.
        reconnectable = transport if isinstance(transport, Reconnectable) else None
        self._detours = Detours(self._nodes, self._connections, openings, clock)
        self._reconnection = Reconnection(
            router,
            self._connections,
            reconnectable,
            clock,
            is_suspended=suspension.is_active,
            opening_s=openings.duration_s,
            has_credentials=has_credentials,
        )
        self._discovery = Discovery(
            router,
            self._connections,
            self._transport,
            clock,
            is_suspended=suspension.is_active,
            on_timeout=self._reconnection.check,
            connect_to_seeds=self._detours.connect_to_seeds,
            opening_s=openings.duration_s,
            has_credentials=has_credentials,
        )

        # These components make, monitor and repeat the attempts of calls.
        self._hedged_reads = HedgedReads(router, self._connections, clock, early=hedge, probe=self._discovery.probe)
        self._failover = Failover(
            router,
            self._connections,
            self._transport,
            clock,
            check_stream=self._reconnection.check,
            is_suspended=suspension.is_active,
            forbid_detour=self._detours.settled_addresses.add,
        )
        self._retry_policy = RetryPolicy(
            router,
            self._connections,
            self._discovery,
            self._reconnection,
            is_closed=lambda: self._closed,
            is_limited=lambda: self.is_limited,
            timed_out=self.timed_out,
        )
        self._attempts = Attempts(
            router,
            self._connections,
            self._transport,
            clock,
            self._failover,
            self._hedged_reads,
            on_success=self._retry_policy.record_success,
        )

    # -- commands on a stream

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

        if sent is not None:
            address = address_of(sent)
        else:
            address = self._pick(key, began)
            # The first connection to a distant node can take longer than a detour through a connected one.
            if address not in self._detours.settled_addresses:
                sent = await self._send_or_detour(address, command, began + timeout, to_leader=True)
                address = address_of(sent)

        # The first attempt sends the command, unless one of the steps above has already done that.
        attempt_at = functools.partial(self._attempts.at_leader, command, key)
        return await self._retry(
            attempt_at(address, timeout, sent), address, attempt_at, began, timeout, write=write, key=key
        )

    async def read_at_leader(self, command: bytes, key: bytes, *, timeout: float) -> Reply:
        """Send a serialized read to the leader of the key's shard, and count it in that node's statistics."""
        reply = await self.call(command, key, write=False, timeout=timeout)

        # Until its first refresh, the client knows only the configured endpoints.
        address = self.router.usable_leader(key) or self._nodes.seeds[0]
        self._nodes.at(address)._leader_reads += 1  # The field is hidden from users, who see `Endpoint` in policies.
        return reply

    async def read(self, command: bytes, key: bytes, *, timeout: float, is_small: bool = True) -> Reply:
        """Send a serialized read that starts at `key` to any replica, and return its successful reply.

        `is_small` means that the read needs almost no work, so a slow response suggests that the node is frozen.
        """
        began = self._clock.now()
        node = None
        sent = None

        # As in `call`, a lone blocking call first tries to do its own I/O.
        direct = self.direct.current()
        if direct is not None:
            if self._reads_directly:
                node = self.router.pick_to_read(key, began)
                reply = self._attempts.read_directly(direct, node, command, key, began, timeout)
                if reply is not None:
                    return reply
            sent = await direct.hand_over()

        if sent is not None:
            address = address_of(sent)
        else:
            self._check_open_and_bind()
            if node is None:  # Otherwise the balancer has already chosen the node for this read.
                node = self.router.pick_to_read(key, began)
            address = node.address
            if address not in self._detours.settled_addresses:
                sent = await self._send_or_detour(address, command, began + timeout, to_leader=False)
                address = address_of(sent)

        attempt_at = functools.partial(self._attempts.read, command, key, is_small)
        return await self._retry(
            attempt_at(address, timeout, sent),
            address,
            attempt_at,
            began,
            timeout,
            write=False,
            key=key,
            replica_read=command,
        )

    async def hand_off(self, command: bytes, key: bytes, *, timeout: float) -> bool:
        """Send a write that a node finishes even if its client disconnects. Return whether a node has accepted it.

        A node submits the calls of a stream in order, so the response to a later local read serves as a receipt.
        """
        self._check_open_and_bind()
        address = self._detours.nearest(self.router.usable_leader(key))
        if address is None:
            return False

        # A nearby node responds to the write itself so soon that no receipt is needed.
        connection, pending, began = self._attempts.send(address, command, HANDED_OFF_S, elsewhere=False)
        await self.pause(began + HEAD_START_S, pending.answer)

        if not pending.answer.done():
            # A read of only the revision needs no permission.
            read = RangeRequest(key=key or SMALLEST_KEY, count_only=True, without_count=True, strength=SERIALIZABLE)
            receipt = connection.send(Command(range=read).SerializeToString(), began + timeout)
            await asyncio.wait((receipt.answer, pending.answer), return_when=asyncio.FIRST_COMPLETED)
            if not pending.answer.done() and receipt.answer.result().HasField("range"):
                return True

            # A failed read does not show whether the node has the write, so only the write's own reply can decide.
            await self.pause(began + timeout, pending.answer)
        return pending.answer.done() and not pending.answer.result().HasField("error")

    async def find_replica(self, command: bytes, key: bytes, *, timeout: float) -> tuple[Reply, str]:
        """Send a serialized read to any replica without hedging. Return its reply, and the address that served it."""

        async def attempt_at(address: str, remaining_s: float, sent: Sent | None = None) -> tuple[Reply, str]:
            return await self._attempts.poll(address, command, key, remaining_s, OVERDUE_S, sent), address

        self._check_open_and_bind()
        began = self._clock.now()
        address = self.router.pick_to_read(key, began).address
        sent = None
        if address not in self._detours.settled_addresses:
            sent = await self._send_or_detour(address, command, began + timeout, to_leader=False)
            address = address_of(sent)

        first = attempt_at(address, timeout, sent)
        return await self._retry(first, address, attempt_at, began, timeout, write=False, key=key, replica_read=command)

    async def long_poll(
        self, address: str, command: bytes, key: bytes, timeout: float, attempt: int, check_s: float = LONG_OVERDUE_S
    ) -> Reply | None:
        """Make one attempt of a read that waits at a replica. Return None, after a backoff, if it may be retried.

        `attempt` counts the tries from 1. `check_s` is the interval at which failover checks the replica's node.
        """
        self._check_open_and_bind()
        try:
            return await self._attempts.poll(address, command, key, timeout, check_s)
        except TransportError as failed:
            now = self._clock.now()
            decision = self.router.after_failure(failed.error, address, None, write=False, attempt=attempt, now=now)
            self._retry_policy.check_stream(address, failed.error, decision, failures=attempt, began=now - timeout)

        self._check_open_and_bind()
        self._discovery.poll()

        # The decision is either the seconds to wait, or the exception that would end an ordinary call. A watch has no
        # deadline, so it also continues after a `Retryable` exception, such as the timeout of this attempt.
        if isinstance(decision, float):
            await self.pause(now + decision)
        elif not isinstance(decision, Retryable):
            raise decision
        return None

    # -- unary calls

    async def call_any[Response: Message](
        self, method: Method[Response], request: Message, *, write: bool, timeout: float
    ) -> Response:
        """Make a unary call that any node can serve."""
        call = _AnyNodeCall(method, request, self._attempts, self._transport, self._retry_policy, write=write)
        began = self._clock.now()
        address = self._pick(None, began)
        first = call.attempt_at(address, timeout)
        try:
            return await self._retry(first, address, call.attempt_at, began, timeout, write=write)
        except OstrakaError as error:
            if call.may_have_written and not isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"an attempt got no response; then {error.what}: {error.why}") from None
            raise

    async def call_leader[Response: Message](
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

        async def attempt_at(address: str, remaining_s: float) -> Response:
            message = request()
            seen = self.router.seen
            message.seen_time = seen.highest  # type: ignore[attr-defined]
            response = await self._attempts.unary(
                method, message, address, remaining_s, key=key, is_long_poll=is_long_poll, is_write=write
            )
            header: ResponseHeader = response.header  # type: ignore[attr-defined]
            if header.time > seen.highest:
                seen.highest = header.time
            self.router.record_leader_response(key, header.shard, header.node)
            self._retry_policy.record_success(address)
            return response

        began = self._clock.now()
        address = self._pick(key, began)
        first = attempt_at(address, timeout)
        return await self._retry(first, address, attempt_at, began, timeout, write=write, key=key)

    async def call_node[Response: Message](
        self, address: str, method: Method[Response], request: Message, *, timeout: float
    ) -> Response:
        """Make one attempt of a read-only unary call to a specific node, which may belong to any cluster."""
        self._check_open_and_bind()
        try:
            return await method.call(self._any_cluster, address, request, timeout)
        except TransportError as failed:
            if self._closed:
                raise ClientClosed("close() was called during the call") from None
            raise from_wire(failed.error, write=False, origin=address) from None

    # -- retries and timeouts

    async def _retry[Result](
        self,
        attempt: Awaitable[Result],
        address: str,
        attempt_at: Callable[..., Awaitable[Result]],
        began: float,
        timeout: float,
        *,
        write: bool,
        key: bytes | None = None,
        replica_read: bytes = b"",
    ) -> Result:
        """Await a call's first `attempt`, which goes to `address`, and retry the call until it has a result.

        `attempt_at` makes another attempt, given an address and the remaining seconds. A retry goes to the leader of
        the shard of `key`. Without a key, any node will do. `replica_read` is the command of a read that any replica of
        that shard can serve. Its retry can take a detour, which `attempt_at` then receives as a third argument.

        The first attempt is passed separately, because it may continue a request that a thread or a detour has sent.
        """
        call = None  # Most calls succeed immediately, so this state is created only after a failure.
        while True:
            try:
                return await attempt
            except TransportError as failed:
                if call is None:
                    leader_key = None if replica_read else key
                    call = FailingCall(leader_key, is_write=write, timeout=timeout, deadline=began + timeout)
                call.failures.add(address, failed)

            now = self._clock.now()
            pause_s = self._retry_policy.plan_retry(call, now)  # This raises the error that ends the call.
            if pause_s > 0:
                await self.pause(now + pause_s)
                now = self._clock.now()

            self._check_open_and_bind()
            call.retried_at = now
            self.meter.count_retry()
            if not replica_read or key is None:
                address = self.router.pick(key, now)
                attempt = attempt_at(address, call.deadline - now)
                continue

            failed_at = address
            address = self.router.pick_to_read(key, now).address
            sent = None
            if address not in self._detours.settled_addresses:
                sent = await self._send_or_detour(
                    address, replica_read, call.deadline, to_leader=False, failed_at=failed_at
                )
                address = address_of(sent)
            attempt = attempt_at(address, call.deadline - now, sent)

    def _pick(self, key: bytes | None, now: float) -> str:
        """Bind this object to the running event loop, and return the address for a call's first attempt."""
        self._check_open_and_bind()
        return self.router.pick(key, now)

    async def _send_or_detour(
        self, address: str, command: bytes, deadline: float, *, to_leader: bool, failed_at: str = ""
    ) -> Sent:
        """Send a command to `address`, or to a connected node if the first connection to `address` is slow."""

        def send_to(chosen: str) -> Sent:
            has_alternative = not to_leader or self._nodes.has_alternative(chosen)
            return self._attempts.send(chosen, command, deadline - self._clock.now(), elsewhere=has_alternative)

        is_chosen = not to_leader and self._nodes.is_users_choice(address)
        return await self._detours.send(address, send_to, is_chosen=is_chosen, failed_at=failed_at)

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

    @property
    def is_limited(self) -> bool:
        """Whether a limit has recently delayed this client's user."""
        overload = self.router.overload
        if overload is None or not self.has_credentials:
            return False
        return self._clock.now() <= overload.delayed_until + LIMITED_RECENTLY_S

    def timed_out(self, why: str, detail: ErrorDetail | None = None) -> DeadlineExceeded:
        """Return the exception for a timeout. If a limit was delaying the user, it is an `Overloaded` that names it.

        The limit may have rejected other requests of the same call than the request that has timed out.
        """
        if self.is_limited and self.router.overload is not None:
            rejection = self.router.overload.rejection
            return _OverloadedTimeout(f"{why}; {rejection.why}", detail=rejection.detail)
        return DeadlineExceeded(why, detail=detail)

    # -- the client's knowledge of the cluster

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

    async def refresh_if_overdue(self, seconds: float) -> None:
        """Spend up to `seconds` on a refresh if the recent event loops were all too short to complete one."""
        if self._discovery.take_overdue_refresh():
            await self.refresh(self._clock.now() + seconds)

    async def wait_for_first_refresh(self, until: float) -> None:
        """Wait until the first request for the shard layout has succeeded or failed, but no longer than `until`."""
        self._check_open_and_bind()
        self._discovery.is_awaited = True
        refreshing = self._discovery.first_refresh()
        if not refreshing.done():
            await self.pause(until, refreshing)

    def expect_cluster_of(self, other: ClusterCaller) -> None:
        """Accept only the cluster that another caller of the same client uses."""
        self._transport.inherit(other._transport)

    def learn_from(self, other: ClusterCaller) -> None:
        """Start with the cluster and the members that a caller on another thread knows."""
        self.expect_cluster_of(other)
        self.router.copy_members_from(other.router)  # The nodes at the endpoints may have been removed.

    def take_over(self, ended: ClusterCaller) -> None:
        """Continue the work of a caller whose event loop has ended, and whose router this one has received."""
        self.expect_cluster_of(ended)
        self._discovery.take_over(ended._discovery)

    def _stream_ended(self) -> None:
        self._discovery.refresh()  # The node may have been removed from the cluster.

    # -- life cycle: the first call binds the object to its event loop, and `close` or a fork ends its use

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

    def bind_loop(self) -> asyncio.AbstractEventLoop:
        """Bind this object to the running event loop, and return it. Raises RuntimeError if it is bound to another.

        Connections belong to the loop on which they were created. On any other loop, they fail at random or hang.
        The first call also resumes the discovery of nodes, and calls `on_first_call`.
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

    def check_open(self) -> None:
        """Raise ClientClosed if no further calls are possible."""
        if self.is_inherited:
            raise ClientClosed("this object was created before the process was forked: create it again in the child")
        if self._closed:
            raise ClientClosed("close() was called")

    def _check_open_and_bind(self) -> None:
        """Raise unless a call is possible on the running event loop, to which this binds the object."""
        self.check_open()
        self.bind_loop()

    def disown(self) -> None:
        """Reject all further calls, because the process was forked and the connections belong to its parent."""
        self._closed = True
        self.is_inherited = True

    def close_unused(self) -> None:
        """Close an object that has made no call, or whose event loop has been closed."""
        self._closed = True

    async def close(self) -> None:
        """End every call and connection."""
        self.bind_loop()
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


class _AnyNodeCall[Response: Message]:
    """Makes the attempts of one unary call that any node can serve."""

    def __init__(
        self,
        method: Method[Response],
        request: Message,
        attempts: Attempts,
        transport: OneCluster,
        retry_policy: RetryPolicy,
        *,
        write: bool,
    ) -> None:
        self._method = method
        self._request = request
        self._attempts = attempts
        self._transport = transport
        self._retry_policy = retry_policy
        self._is_write = write
        self._is_repeatable = not write or _is_idempotent(request)
        self._checks = Counter[str]()
        """How often each address has been checked before a write."""
        self.may_have_written = False
        """Whether an attempt of a write was abandoned. If the retries fail too, the outcome is unknown."""

    async def attempt_at(self, address: str, remaining_s: float) -> Response:
        """Send the request to one node, and return its response. Raises TransportError."""
        if self._is_write:
            needs_cluster = self._method.path not in FORMING
            # A silent node may be frozen or only distant, so each further check of the same node waits longer.
            self._checks[address] += 1
            check_s = min(self._checks[address] * REFRESH_TIMEOUT_S, remaining_s / 2)
            remaining_s -= await self._attempts.check_reachable(address, check_s, needs_cluster=needs_cluster)

        try:
            if self._is_repeatable:
                response = await self._attempts.unary(self._method, self._request, address, remaining_s)
            else:  # This bypasses failover, because an abandoned attempt could not be repeated.
                response = await self._method.call(self._transport, address, self._request, remaining_s)
        except AttemptAbandoned as abandoned:
            # The router retries a write only if its error has this flag. Repeating this one is harmless, even though
            # it may have been applied.
            abandoned.error.detail.surely_not_done = True
            self.may_have_written = self._is_write
            raise
        self._retry_policy.record_success(address)
        return response


def _log_connection_failure(address: str, failure: TransportError) -> None:
    level = logging.WARNING if isinstance(failure, OtherCluster) else logging.INFO
    _logger.log(level, "cannot use %s: %s", address, failure.error.message)


def _is_idempotent(request: Message) -> bool:
    """Whether an administrative request may be sent twice. Splitting a shard in the middle would split it again."""
    return not isinstance(request, SplitRequest) or bool(request.key)


def _end(pause: asyncio.Future[None]) -> None:
    if not pause.done():
        pause.set_result(None)
