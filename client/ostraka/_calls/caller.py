"""Calls with retries: sent again, to this node or another, until done, refused, in doubt or out of time.

The router decides, this module does: it keeps the connections, waits between tries, and asks the cluster for members
and layout when the router finds its own outdated. A write of keys that may have taken effect is never sent again from
here: only the writer knows how to do that safely. `_calls/failover.py` ends attempts that wait at the wrong node.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from ostraka._calls.discovery import REFRESH_TIMEOUT_S, Discovery
from ostraka._calls.failover import Failover
from ostraka._calls.hedging import SecondTries
from ostraka._routing.retries import BACKOFF_MAX_S
from ostraka._routing.router import Router
from ostraka.balancing import Balancing, Endpoint
from ostraka.clock import Clock
from ostraka.errors import (
    ClientClosed,
    DeadlineExceeded,
    NoLeader,
    OstrakaError,
    OutcomeUnknown,
    Retryable,
    Status,
    _NoLeaderTimeout,
    from_wire,
    to_wire,
)
from ostraka.transport import MEMBERS, Method, Transport, TransportError, process
from ostraka.transport.connection import ConnectionPool
from ostraka.transport.identity import OneCluster, OtherCluster
from ostraka.v1.cluster_pb2 import MembersRequest, SplitRequest, TransferLeaderRequest
from ostraka.v1.common_pb2 import DEADLINE, NO_LEADER, REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Error, Reply

REFRESH_POLL_S: Final = 0.01
"""Who waits for a refresh looks this often whether it is done."""
PATIENCE_S: Final = 1.0
"""A call that has reached no node for so long has it logged, and goes on trying."""

_logger: Final = logging.getLogger("ostraka")

Result = TypeVar("Result")
Response = TypeVar("Response", bound=Message)


class _Failure(NamedTuple):
    """The latest try of a call."""

    address: str
    error: Error
    attempt: int = 1
    obstacle: Error | None = None
    """What ended the try before."""


class Caller:
    """The calls of one client, on one event loop."""

    def __init__(self, router: Router, transport: Transport, clock: Clock, *, hedge: bool = False) -> None:
        """`hedge`: whether reads get their second tries early (`_calls/hedging.py`)."""
        self.router = router
        self._nodes = router.nodes
        self._any_cluster = transport
        self._transport = transport = OneCluster(transport)
        self._clock = clock
        self._connections = ConnectionPool(transport, clock, self._nodes.reported, _log_connection_failure)
        self._discovery = Discovery(router, self._connections, transport, clock)
        self._second_tries = SecondTries(
            self._nodes, self._connections, clock, early=hedge, probe=self._discovery.probe
        )
        self._failover = Failover(router, self._connections, transport, clock)
        self._loop: asyncio.AbstractEventLoop | None = None  # that of the first call, and of all others
        self._pauses: set[asyncio.Future[None]] = set()
        self._closed = False
        self._told = False  # that no node can be reached; once until one is

    async def call(self, command: bytes, key: bytes, *, write: bool, timeout: float) -> Reply:
        """The reply, never an error, to a serialised Command about `key`, which is the leader's business.
        Raises OstrakaError, within `timeout` seconds."""

        began = self._clock.now()
        address = self._pick(key, began)
        try:
            return await self._call(command, key, address, timeout)
        except TransportError as failed:
            failure = _Failure(address, failed.error)
        send = functools.partial(self._call, command, key)
        return await self._retry(send, key, failure, write=write, timeout=timeout, began=began)

    async def read(self, command: bytes, key: bytes, *, timeout: float, is_small: bool = True) -> Reply:
        """The reply, never an error, to a serialised Command that reads from `key` on, which any replica can answer.
        `is_small`: it takes hardly any time, so that one that takes long seems to hang.
        Raises OstrakaError, within `timeout` seconds."""

        async def send(address: str, remaining: float) -> Reply:
            return await self._read(self._nodes.at(address), command, key, remaining, is_small=is_small)

        self._check_usable()
        began = self._clock.now()
        node = self.router.pick_to_read(key, began)
        try:
            return await self._read(node, command, key, timeout, is_small=is_small)
        except TransportError as failed:
            failure = _Failure(node.address, failed.error)
        return await self._retry(send, None, failure, write=False, timeout=timeout, began=began, reads=key)

    async def call_any(self, method: Method[Response], request: Message, *, write: bool, timeout: float) -> Response:
        """A unary call that any node can serve. Raises OstrakaError, within `timeout` seconds."""
        is_repeatable = not write or _is_idempotent(request)
        is_in_doubt = False

        async def send(address: str, remaining: float) -> Response:
            nonlocal is_in_doubt
            if write:
                remaining -= await self._seconds_to_reach(address, remaining)
            if not is_repeatable:
                response = await method.call(self._transport, address, request, remaining)
            elif isinstance(outcome := await self._call_unary(method, request, address, remaining), Error):
                is_in_doubt = write
                outcome.detail.surely_not_done = True  # This permits a retry. The doubt is reported below.
                raise TransportError(outcome)
            else:
                response = outcome
            self._reached(address)
            return response

        began = self._clock.now()
        address = self._pick(None, began)
        try:
            return await send(address, timeout)
        except TransportError as failed:
            failure = _Failure(address, failed.error)
        try:
            return await self._retry(send, None, failure, write=write, timeout=timeout, began=began)
        except OstrakaError as error:
            if is_in_doubt and not isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"an attempt got no response; then {error.what}: {error.why}") from None
            raise

    async def call_node(self, address: str, method: Method[Response], request: Message, *, timeout: float) -> Response:
        """A unary read of this node, whatever its cluster: tried once. Raises OstrakaError within `timeout` seconds."""
        self._check_usable()
        try:
            return await method.call(self._any_cluster, address, request, timeout)
        except TransportError as failed:
            if self._closed:
                raise ClientClosed("close() was called during the call") from None
            raise from_wire(failed.error, write=False, origin=address) from None

    @property
    def balancing(self) -> Balancing:
        """For people to look at."""
        return Balancing(lambda: self._nodes.snapshot(self._clock.now()))

    def key_in(self, shard: int) -> bytes | None:
        """As `Router.key_in`; where the shard is not known, the layout is asked for."""
        key = self.router.key_in(shard)
        if key is None:
            self.router.stale = True
            self._discovery.go_on()
        return key

    async def refresh(self, until: float, *, if_stale: bool = False) -> bool:
        """Learn the layout anew; whether that was done by then. `if_stale`: only where an answer has not fitted it."""
        self.router.stale |= not if_stale
        while self.router.stale and self._clock.now() < until and not self._closed:
            self._discovery.go_on()
            await self.pause(min(until, self._clock.now() + REFRESH_POLL_S))
        return not self.router.stale

    async def meet_cluster(self, until: float) -> None:
        """Return once the nodes have been asked for the layout for the first time, whatever came of it, or by then."""
        self._check_usable()
        if not (asking := self._discovery.first_asking()).done():
            await self.pause(until, asking)

    async def pause(self, until: float, task: asyncio.Future[Any] | None = None) -> None:
        """Wait between two tries, or for another's task; no longer once the client is closed."""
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
        for pause in self._pauses:
            _end(pause)
        await self._discovery.close()
        await self._second_tries.close()
        await self._failover.close()
        await self._connections.close()
        await self._transport.close()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of this client. Raises RuntimeError on another one: connections belong to the loop on which
        they were made, elsewhere they fail at random, or hang."""
        running = asyncio.get_running_loop()
        if self._loop is None:
            process.check_threads()
            self._loop = running
        elif self._loop is not running:
            raise RuntimeError("this client was first used on another event loop: make one for each loop")
        return running

    # -- tries

    async def _call(self, command: bytes, key: bytes, address: str, timeout: float) -> Reply:
        """One attempt of a call that needs the leader. Raises TransportError."""
        connection, began = self._connections.to(address), self._clock.now()
        pending = connection.send(command, began + timeout, elsewhere=self._nodes.has_alternative(address))
        attempt = self._failover.watch(address, key, began, functools.partial(connection.abandon, pending), command)
        try:
            reply = await pending.answer
        except asyncio.CancelledError:
            connection.withdraw(pending)
            raise
        finally:
            self._failover.forget(attempt)
        result = reply.WhichOneof("result")
        if result is None or result == "error":
            raise TransportError(reply.error)
        header = getattr(reply, result).header
        self.router.answered(key, header.shard, header.node)
        self._reached(address)
        return reply

    async def _call_unary(
        self, method: Method[Response], request: Message, address: str, timeout: float
    ) -> Response | Error:
        """One attempt of a unary call: its response, or the reason why it was abandoned. Raises TransportError."""
        task, reasons = asyncio.current_task(), list[Error]()
        assert task is not None

        def abandon(reason: Error) -> None:
            reasons.append(reason)
            task.cancel()

        cancellations = task.cancelling()
        attempt = self._failover.watch(address, self._key_of(request), self._clock.now(), abandon)
        try:
            return await method.call(self._transport, address, request, timeout)
        except asyncio.CancelledError:
            if reasons and task.uncancel() <= cancellations:  # The caller has not cancelled the call as well.
                return reasons[0]
            raise
        finally:
            self._failover.forget(attempt)

    def _key_of(self, request: Message) -> bytes | None:
        """A key of the shard to whose leader a node passes this administrative request, if there is one."""
        if isinstance(request, TransferLeaderRequest):
            return self.router.key_in(request.shard)
        return request.key if isinstance(request, SplitRequest) else None

    async def _read(self, node: Endpoint, command: bytes, key: bytes, timeout: float, *, is_small: bool) -> Reply:
        """One try of a read. Raises TransportError."""
        connection, began = self._connections.to(node.address), self._clock.now()
        pending = connection.send(command, began + timeout, elsewhere=True)
        node.asked(began)
        self._second_tries.begin(pending, node, connection, began, is_small=is_small)
        abandon = functools.partial(connection.abandon, pending)
        attempt = self._failover.watch(node.address, key, began, abandon, is_hedged=True)
        try:
            reply = await pending.answer
        except asyncio.CancelledError:
            connection.withdraw(pending)
            node.withdrawn()
            raise
        finally:
            self._failover.forget(attempt)
            now = self._clock.now()
            is_own = self._second_tries.end(pending, now - began)
        result = reply.WhichOneof("result")
        if result is None or result == "error":
            if reply.error.detail.reason == DEADLINE:
                self._nodes.was_silent(node, now)
            if reply.error.detail.reason == NO_LEADER:  # which has taken its time, and is no silence
                node.answered(now, now - began)
                self.router.has_no_leader(node, key, now)
            else:
                node.failed()
            raise TransportError(reply.error)
        (node.answered if is_own else node.outrun)(now, now - began)
        self.router.read(key, getattr(reply, result).header.shard)
        if is_own:
            self._reached(node.address)
        return reply

    async def _retry(
        self,
        send: Callable[[str, float], Awaitable[Result]],
        key: bytes | None,
        failure: _Failure,
        *,
        write: bool,
        timeout: float,
        began: float,
        reads: bytes | None = None,
    ) -> Result:
        """Go on after a first try that failed. `reads`: the key, of a read that any replica can answer."""
        deadline = began + timeout
        while True:
            now = self._clock.now()
            pause = self._pause_after(failure, key, now, write=write, timeout=timeout, deadline=deadline)
            if pause > 0:
                await self.pause(now + pause)
                now = self._clock.now()
            self._check_usable()
            address = self.router.pick(key, now) if reads is None else self.router.pick_to_read(reads, now).address
            try:
                return await send(address, deadline - now)
            except TransportError as failed:
                obstacle = None if failure.error.detail.leader_address else failure.error  # A redirect is no obstacle.
                failure = _Failure(address, failed.error, failure.attempt + 1, obstacle)

    def _pause_after(
        self, failure: _Failure, key: bytes | None, now: float, *, write: bool, timeout: float, deadline: float
    ) -> float:
        """Seconds to wait before the next try. Raises OstrakaError where there is none."""
        error, address, attempt = failure.error, failure.address, failure.attempt
        step = self.router.after_failure(error, address, key, write=write, attempt=attempt, now=now)
        if key is None and error.detail.reason == NO_LEADER and not self._nodes.is_ejected(address):
            self._discovery.probe(address)
        self._discovery.go_on()
        if self._closed and isinstance(step, float | Retryable):
            raise ClientClosed("close() was called during the call")
        if isinstance(step, DeadlineExceeded) and failure.obstacle is not None:
            raise self._out_of_time(failure.obstacle, address, attempt, timeout)  # it says more than "time ran out"
        if isinstance(step, OstrakaError):
            try:
                raise step
            finally:
                del step  # else it and this frame, which its traceback holds, would keep each other alive
        if now + step >= deadline and deadline - now > BACKOFF_MAX_S:
            step = (deadline - now) / 2  # there is time for another try
        if now + step >= deadline:
            raise self._out_of_time(error, address, attempt, timeout)
        if now - (deadline - timeout) >= PATIENCE_S and not self._told:
            self._tell_unreachable(deadline - now)
        return step

    def _tell_unreachable(self, left: float) -> None:
        if reasons := self._nodes.unreachable:
            self._told = True
            text = "%s; trying for %.3g s more. `ostraka dev` starts a cluster on this machine"
            _logger.warning(text, _no_node(reasons), left)

    def _out_of_time(self, error: Error, address: str, attempts: int, timeout: float) -> OstrakaError:
        """What stood in the way last. Only what surely had no effect, or a read, is tried to the end."""
        tried, reasons = Error(), self._nodes.unreachable
        tried.CopyFrom(error)
        if len(reasons) > 1 and error.detail.reason == REASON_UNSPECIFIED:
            tried.message = _no_node(reasons)
        tried.message += f"; tried {attempts} times in {timeout:.3g} s"
        failure = from_wire(tried, write=False, origin=address)
        return _NoLeaderTimeout(failure.why, detail=failure.detail) if isinstance(failure, NoLeader) else failure

    def _pick(self, key: bytes | None, now: float) -> str:
        self._check_usable()
        return self.router.pick(key, now)

    def _check_usable(self) -> None:
        process.check_fork()
        self.check_loop()
        if self._closed:
            raise ClientClosed("close() was called")

    def _reached(self, address: str) -> None:
        """The node at `address` has answered."""
        self.router.budget.earn()
        if not self.router.is_settled:
            self._nodes.reached(address)
            self._discovery.go_on()
            self._told = False

    async def _seconds_to_reach(self, address: str, timeout: float) -> float:
        """Make sure, before a write, that the node answers: of a unary call that fails nobody can tell whether it was
        sent. Raises TransportError, and then it was not."""
        began = self._clock.now()
        try:
            await MEMBERS.call(self._transport, address, MembersRequest(), min(REFRESH_TIMEOUT_S, timeout / 2))
        except TransportError as failed:
            why = f"the node cannot be reached: {failed.error.message}"
            raise TransportError(to_wire(Status.UNAVAILABLE, why, surely_not_done=True)) from None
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


def _no_node(reasons: dict[str, str]) -> str:
    return "no node can be reached: " + ", ".join(f"{address} ({why})" for address, why in reasons.items())
