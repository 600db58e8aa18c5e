"""The state of a client, which all its methods share, and the calls that they are built from."""

import asyncio
import math
import random
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, cast

from google.protobuf.message import Message

from ostraka._core.calls.batcher import Batcher
from ostraka._core.calls.caller import ClusterCaller
from ostraka._core.calls.meter import CallMeter
from ostraka._core.calls.reservations import Reserver
from ostraka._core.calls.retry_queue import RetryQueue
from ostraka._core.calls.write_sessions import CLOSE_TIMEOUT_S
from ostraka._core.calls.writer import Writer
from ostraka._core.leases.lease import Leasing
from ostraka._core.routing.nodes import Nodes
from ostraka._core.routing.policies import Name, policy
from ostraka._core.routing.router import Router
from ostraka._core.state import loops
from ostraka._core.state.lifecycle import Watching
from ostraka._protocol.codec import Duration, seconds_of
from ostraka._transport import Method, Transport
from ostraka._transport.credentials import WithToken, without_token
from ostraka._transport.grpc import GrpcTransport
from ostraka._util import process
from ostraka._util.clock import BootClock, Clock
from ostraka._util.waiting import Backoff, Retry
from ostraka.balancing import Policy
from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command, Reply

BACKOFF: Final = Backoff(0.1)
"""The pause before a change of the cluster is retried, or before the list of shards is requested again."""


@dataclass(frozen=True, slots=True)
class ReadRouting:
    """The arguments of a client that determine which nodes serve its reads."""

    balancer: Name | Policy = "weighted"
    weights: Mapping[str, float] = field(default_factory=dict)
    zone: str = ""
    stay_in_zone: bool = False
    hedge: bool = False


@dataclass(frozen=True, slots=True)
class Options:
    """The arguments of a client, from which each of its cores is built."""

    seeds: list[str]
    transport: Transport
    timeout: float
    has_certificate: bool = False
    follows_new_cluster: bool = False
    reads: ReadRouting = field(default_factory=lambda: ReadRouting("round_robin"))
    """The default serves a node's own client, which has only one endpoint."""
    clock: Clock = field(default_factory=BootClock)
    rng: random.Random | None = None
    """Replaces all sources of randomness, for simulations."""
    meter: CallMeter | None = None
    """The first core creates the meter, and passes it on to the others with its options."""
    is_redirected: bool = False
    """Whether the test kit has pointed the client at a test cluster."""


class Core:
    """The connections, sessions, leases and watches that a client has with one cluster on one event loop.

    A core is never reset. Another loop, a fork and a visit to another cluster give the client a new one instead.
    """

    def __init__(self, options: Options, router: Router | None = None) -> None:
        """Create a core, which connects when the first call is made. Raises ValueError if an option is invalid."""
        self.meter = options.meter or CallMeter(options.clock)
        self.options = replace(options, meter=self.meter)
        self.loop: asyncio.AbstractEventLoop | None = None
        """The application's event loop to which `Cores` has given this core. A blocking client's core has none."""
        self.has_retired = False
        """Whether that loop has ended, so that the core serves no further calls."""
        self._states = weakref.WeakKeyDictionary[object, object]()
        self.name = ", ".join(options.seeds)
        clock = options.clock
        self.clock = clock
        self.timeout = _checked_timeout(options.timeout)
        self._rng = options.rng or random.Random()
        self.ids = options.rng or random.SystemRandom()
        """The source of ids. With `_rng`, processes that are forked from one parent could draw the same ids."""

        # A write passes through the batcher, the writer and the caller, in that order. A read skips the writer.
        caller = _new_caller(options, router or _new_router(options, self._rng), self.meter)
        self.caller = caller
        self.writer = Writer(caller, clock, self.ids)
        self.batcher = Batcher(caller, self.writer, clock, self.timeout)
        self.leasing = Leasing(caller, self.batcher, clock, self.ids, self.timeout)
        self.watching = Watching(caller, clock, partial(credential_of, options.transport))
        self.watching.is_redirected = options.is_redirected
        self.reserver = Reserver(caller, clock, self.ids, self.timeout)
        self.writer.on_resend = self.reserver.count_resent_write
        self.retry_queue = RetryQueue(caller, clock, self._rng)

    def seconds(self, timeout: Duration | None) -> float:
        """Convert the `timeout` argument of a call. None means the client's timeout. Raises ValueError."""
        return self.timeout if timeout is None else _checked_timeout(timeout)

    def deadline(self, timeout: Duration | None) -> float:
        """Return the time at which a call with this `timeout` argument ends, if it begins now."""
        return self.clock.now() + self.seconds(timeout)

    async def query(self, command: Command, key: bytes, timeout: Duration | None = None) -> Reply:
        """Send a command that is safe to repeat to the leader of the key's shard, and return its successful reply."""
        return await self.caller.call(command.SerializeToString(), key, write=False, timeout=self.seconds(timeout))

    async def call[Response: Message](
        self, method: Method[Response], request: Message, timeout: Duration | None = None, *, write: bool = False
    ) -> Response:
        """Call an RPC at any node. With `write`, an attempt that gets no response raises OutcomeUnknown."""
        return await self.caller.call_any(method, request, write=write, timeout=self.seconds(timeout))

    async def record[Response: Message](
        self,
        method: Method[Response],
        request: Message,
        timeout: Duration | None,
        *,
        write: bool = True,
    ) -> Response:
        """Have the cluster record a change, by repeating an idempotent RPC until its outcome is known."""
        deadline = self.deadline(timeout)
        retry = Retry(self.clock, BACKOFF, deadline)
        while True:
            try:
                return await self.caller.call_any(method, request, write=write, timeout=deadline - self.clock.now())
            except OutcomeUnknown:
                if not await retry.pause():
                    raise
                self.meter.count_retry()
            except OstrakaError as error:
                if not retry.failures:
                    raise
                # The error describes only the last attempt, and an earlier one may have been applied.
                raise OutcomeUnknown(f"an attempt got no response; then {error.what}: {error.why}") from None

    def state_of[State](self, owner: object, create: Callable[[], State]) -> State:
        """Return the state that `owner` has on this core, which `create` makes on first use.

        An object that works on any event loop keeps its tasks and futures here. They must not reference `owner`.
        """
        state = self._states.get(owner)
        if state is None:
            state = create()
            self._states[owner] = state
        return cast(State, state)

    @property
    def has_sockets(self) -> bool:
        """Whether the core connects through the operating system, and not through a simulated transport."""
        return _grpc_of(self.options.transport) is not None

    def mark_redirected(self) -> None:
        """Record that this core, and those that are derived from it, use a cluster of the test kit."""
        self.options = replace(self.options, is_redirected=True)
        self.watching.is_redirected = True

    def lend(self) -> None:
        """Let the next blocking call use the idle connections and sessions on its own thread."""
        direct = self.caller.direct
        direct.has_loans = direct.connections.lend()
        if direct.has_loans:
            self.writer.lend_sessions()

    def after_fork(self) -> Core:
        """Return the core with which a forked process continues. It is this one only if no call has been made."""
        is_fresh = self.caller.is_unused and not self.has_retired and not self.writer.has_sessions
        if is_fresh:
            self.loop = None
            if self.options.rng is None:
                self._rng.seed()  # Otherwise all workers would choose the same nodes and retry at the same times.
            return self

        # The parent's state is never finalized in the child, because finalizers would run the parent's tasks.
        process.retain(self)
        self.caller.disown()
        core = Core(self.options)
        core.caller.expect_cluster_of(self.caller)
        if self.leasing.is_closed:
            core.close_unused()
        return core

    def standby(self) -> Core:
        """Return a core with the same cluster, credentials and timeout, which can run on another event loop."""
        options = self.options
        transport = _copy_transport(options.transport)
        core = Core(
            Options(
                options.seeds,
                transport,
                options.timeout,
                has_certificate=options.has_certificate,
                follows_new_cluster=options.follows_new_cluster,
                meter=self.meter,
            )
        )
        if options.is_redirected:
            core.mark_redirected()
        core.caller.learn_from(self.caller)
        return core

    def twin(self) -> Core:
        """Return a core with the same options for an event loop that runs at the same time as this core's."""
        core = Core(replace(self.options, transport=_copy_transport(self.options.transport)))
        core.caller.learn_from(self.caller)
        return core

    def successor(self) -> Core:
        """Return a core for another event loop that takes over the routing and the sessions of this retired one."""
        core = Core(self.options, self.caller.router)
        core.caller.take_over(self.caller)
        core.writer.take_over(self.writer)
        self.leasing.keeper.warn_of_stopped()
        return core

    async def retire(self) -> None:
        """Close the connections and watches, because the loop is ending. Sessions, locks and leases are not ended.

        Renewals stop, but programs that exit without `close()` rely on their leases to last for the TTL.
        """
        try:
            if not (self.caller.is_unused or self.caller.is_closed):
                await self.leasing.retire(CLOSE_TIMEOUT_S)
                await self.reserver.close(CLOSE_TIMEOUT_S)
                # With only short loops, the client would otherwise never learn of new nodes.
                await self.caller.refresh_if_overdue(CLOSE_TIMEOUT_S)
        finally:
            self._mark_retired()
            await self._disconnect()

    def abandon(self) -> None:
        """Do what `retire` does for a core whose loop has been closed. Any thread can call this."""
        self._mark_retired()
        self.caller.close_unused()
        self.leasing.keeper.stop()
        self.watching.stop_all()

        loop = self.caller.loop
        if loop is not None and loop.is_closed():
            loops.discard_tasks(loop)
        grpc = _grpc_of(self.options.transport)
        if grpc is not None:
            grpc.abandon()

    def close_unused(self) -> None:
        """Close a core that has made no call, which needs no event loop."""
        self.leasing.is_closed = True
        self.caller.close_unused()

    async def close(self) -> None:
        """Release the renewed locks and leases, and close the sessions, connections and watches."""
        try:
            # The releases need the sessions, and closing the sessions needs the connections.
            await self.leasing.close(CLOSE_TIMEOUT_S)
            await self.reserver.close(CLOSE_TIMEOUT_S)
            await self.writer.close()
        finally:
            await self._disconnect()

    def _mark_retired(self) -> None:
        self.has_retired = True
        self._states.clear()

    async def _disconnect(self) -> None:
        await self.caller.close()
        await self.batcher.close()
        await self.reserver.ended()
        self.watching.stop_all()
        await self.watching.background.ended()


def _checked_timeout(duration: Duration) -> float:
    timeout = seconds_of(duration)
    if not 0 < timeout < math.inf:
        raise ValueError(f"timeout must be positive and finite; got {timeout}")
    return timeout


def _new_router(options: Options, rng: random.Random) -> Router:
    reads = options.reads
    balancer = policy(reads.balancer, rng, reads.zone)
    nodes = Nodes(options.seeds, balancer, rng, weights=reads.weights, zone=reads.zone, stay_in_zone=reads.stay_in_zone)
    return Router(nodes, rng)


def _new_caller(options: Options, router: Router, meter: CallMeter) -> ClusterCaller:
    reads = options.reads
    return ClusterCaller(
        router,
        options.transport,
        options.clock,
        meter,
        hedge=reads.hedge,
        reads_directly=isinstance(reads.balancer, str),  # A custom policy may not be thread-safe.
        has_credentials=options.has_certificate or isinstance(options.transport, WithToken),
        follows_new_cluster=options.follows_new_cluster,
    )


def _grpc_of(transport: object) -> GrpcTransport | None:
    """Return the gRPC transport that `transport` is or wraps, or None for a simulated one."""
    inner = transport._transport if isinstance(transport, WithToken) else transport
    return inner if isinstance(inner, GrpcTransport) else None


def credential_of(transport: Transport) -> object:
    """Return the token and the client certificate with which a transport would connect now."""
    _, source = without_token(transport)
    token = None if source is None else source.current()

    grpc = _grpc_of(transport)
    tls = None if grpc is None else grpc._connector._tls
    certificate = None
    if tls is not None and tls.cert is not None:
        with suppress(OSError):
            certificate = tls.cert.read_bytes()
    return token, certificate


def _copy_transport(transport: Any) -> Any:
    """Return a transport that has the same credentials, but connections of its own."""
    if isinstance(transport, WithToken):
        return WithToken(_copy_transport(transport._transport), transport._source)
    if isinstance(transport, GrpcTransport):
        return GrpcTransport(tls=transport._connector._tls)
    return transport
