"""The asyncio client.

    async with Client("127.0.0.1:7401") as client:
        await client.put("greeting", "hello")
        found = await client.get("greeting")

Share one client between all tasks, because it batches concurrent calls. Any call can be cancelled. A client also works
on successive event loops, and on several in different threads. Each loop has its own connections, which end with it.
"""

import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from types import TracebackType
from typing import Any, Concatenate, Self, overload

from ostraka._aio.access import Access
from ostraka._aio.cache.cache import Cache
from ostraka._aio.locks.election import Election
from ostraka._aio.locks.lock import Lock
from ostraka._aio.methods.admin import AdminMethods
from ostraka._aio.methods.browsing import BrowsingMethods
from ostraka._aio.methods.events import EventMethods
from ostraka._aio.methods.keys import KeyMethods
from ostraka._aio.methods.leases import LeaseMethods
from ostraka._aio.methods.own_calls import OwnCalls
from ostraka._aio.methods.quotas import QuotaMethods
from ostraka._aio.methods.recipes import RecipeFactories
from ostraka._aio.methods.watches import WatchMethods
from ostraka._aio.queue import Job, Queue
from ostraka._aio.recipes.barrier import Barrier
from ostraka._aio.recipes.permit import Permit
from ostraka._aio.recipes.registration import Registration
from ostraka._aio.recipes.rwlock import ReadWriteLock
from ostraka._aio.recipes.semaphore import Semaphore
from ostraka._aio.transactional import Decorator, Transactional, TransactionalMethod, decorator_or_wrapper
from ostraka._aio.transactions.attempts import Attempts
from ostraka._aio.transactions.transaction import Transaction
from ostraka._aio.typed.client import TypedCache, TypedClient, TypedFactory, TypedScan, TypedTransaction, TypedWatch
from ostraka._aio.typed.queue import TypedJob, TypedQueue
from ostraka._aio.watches.watch import Subscription, Watch
from ostraka._core.calls.reservations import Reservation
from ostraka._core.calls.scan import Scan
from ostraka._core.calls.tracing import span_of
from ostraka._core.leases.lease import Lease
from ostraka._core.routing import registry
from ostraka._core.routing.endpoints import (
    DEFAULT_HOST,
    DEFAULT_PORT,
    DEFAULT_TIMEOUT_S,
    ClientFactories,
    File,
    endpoints_of,
    tls_of,
)
from ostraka._core.routing.policies import Balancer, with_weights
from ostraka._core.state.core import Core, Options, ReadRouting
from ostraka._protocol.codec import Duration, FenceOption, Fences, seconds_of
from ostraka._protocol.tokens import Secret
from ostraka._transport import Transport
from ostraka._transport.credentials import with_token
from ostraka._transport.grpc import GrpcTransport
from ostraka._util.clock import BootClock, Clock

__all__ = [
    "DEFAULT_HOST",
    "DEFAULT_PORT",
    "DEFAULT_TIMEOUT_S",
    "Access",
    "Balancer",
    "Barrier",
    "Cache",
    "Client",
    "Election",
    "Job",
    "Lease",
    "Lock",
    "Permit",
    "Queue",
    "ReadWriteLock",
    "Registration",
    "Scan",
    "Semaphore",
    "Subscription",
    "Transaction",
    "TypedCache",
    "TypedClient",
    "TypedJob",
    "TypedQueue",
    "TypedScan",
    "TypedTransaction",
    "TypedWatch",
    "Watch",
]


class Client(
    KeyMethods,
    BrowsingMethods,
    WatchMethods,
    LeaseMethods,
    AdminMethods,
    EventMethods,
    QuotaMethods,
    RecipeFactories,
    TypedFactory,
    ClientFactories,
):
    """A client of one cluster. One endpoint is enough, because the client discovers the other nodes.

    Every call ends within its `timeout`, even if no node responds. Until then it is retried. A retried write is
    applied at most once, and raises `OutcomeUnknown` if its result is still unknown at the deadline. A failed call
    raises a subclass of `OstrakaError`, and invalid arguments raise `ValueError` or `TypeError`.

    Keys and values can be bytes, bytearray, memoryview, or str that is encoded as UTF-8. Results are always bytes.
    Durations can be a number of seconds or a timedelta.

    Example:
        async with Client("127.0.0.1:7401") as client:
            await client.put("greeting", "hello")
            found = await client.get("greeting")
    """

    _is_fenced_by_blocks = True

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        host: str | None = None,
        port: int | None = None,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        balancer: Balancer = "weighted",
        weights: Mapping[str, float] | None = None,
        zone: str = "",
        stay_in_zone: bool = False,
        hedge: bool = False,
        follow_new_cluster: bool = False,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        token: str | None = None,
        token_file: File | None = None,
        _transport: Transport | None = None,
        _clock: Clock | None = None,
        _random: random.Random | None = None,
    ) -> None:
        """Create a client. It connects when the first call is made.

        Args:
            endpoints: One or more addresses, such as "db1:7401" or "[::1]:7401". The default port is 7401. An address
                such as "ostrakas://db1:7401" enables TLS.
            host, port: A single endpoint, as an alternative to `endpoints`.
            timeout: The default time limit of a call, in seconds.
            balancer: How reads are distributed over the nodes; writes always go to the leader. The choices are
                "weighted", "least_loaded", "round_robin" and "random"; the first two adapt to each node's latency and
                load. You can also pass weights, such as {"db1:7401": 3, "db2:7401": 1}, or your own policy (see
                `ostraka.balancing`).
            weights: A weight for each endpoint, for use with any balancer. The default weight is 1.
            zone: The client's location. "least_loaded" prefers nodes in this zone if they are about equally fast.
            stay_in_zone: If true, send reads only to nodes in `zone`, as long as one of them responds.
            hedge: If true, also send a read to a second node when it exceeds the p95 latency of recent reads.
            follow_new_cluster: If true, use any cluster that replaces the client's own at the endpoints, even an empty
                one. By default, the client follows only a finished restore of its own cluster, and its calls fail
                until that cluster returns or is restored.
            ca: Enables TLS, and names the PEM file of the CA that signed the nodes' certificates. Without it, an
                "ostrakas://" endpoint uses the system's CA store.
            cert: The PEM file of the client's certificate, for nodes that require one.
            key: The PEM file of the client's private key. All three files are reloaded when they change.
            token: An access token, as `ostraka token create` prints it. It needs TLS, except for loopback addresses.
            token_file: A file that contains the token, instead of `token`. It is read again when it changes.

        Raises:
            ValueError: An argument or a file is invalid, or two arguments contradict each other.
        """
        if endpoints is not None and not isinstance(endpoints, str):
            endpoints = tuple(endpoints)  # They are read twice, which would exhaust an iterator.
        seeds = endpoints_of(endpoints, host, port)
        policy, node_weights = with_weights(balancer, weights)
        reads = ReadRouting(balancer=policy, weights=node_weights, zone=zone, stay_in_zone=stay_in_zone, hedge=hedge)

        if isinstance(token, str):
            token = Secret(token)  # This hides it from error reports that print local variables.
        transport = GrpcTransport(tls=tls_of(endpoints, ca, cert, key)) if _transport is None else _transport
        transport = with_token(transport, token, token_file)

        options = Options(
            seeds,
            transport,
            seconds_of(timeout),
            has_certificate=bool(cert),
            follows_new_cluster=follow_new_cluster,
            reads=reads,
            clock=BootClock() if _clock is None else _clock,
            rng=_random,
        )
        super().__init__(Core(options))
        if _transport is None:  # Only a client of the network can be redirected.
            registry.record(self)

    def __repr__(self) -> str:
        return f"<ostraka.aio.Client of {self._core.name}>"

    @property
    def access(self) -> Access:
        """The methods that manage users, roles and tokens."""
        return Access(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Release the locks and leases that the client renews, and close its sessions and connections.

        The `on_lost` callback of each such lock and lease is called first. Each step waits for at most 0.5 seconds.
        Calls in flight raise `ClientClosed`, or `OutcomeUnknown` if they are writes that have been sent. Watches
        raise `ClientClosed`, and caches and callbacks stop. Closing a closed client has no effect.
        """
        await self._cores.close()

    def transaction(self, *, fence: FenceOption = None, timeout: Duration | None = None) -> Transaction:
        """Create a transaction that reads, then writes, and commits at the end of a `with` block.

        The block is not retried after a conflict; it raises `Aborted`. Use `transact` for automatic retries.

        Args:
            fence: Commit only while this lock is held, as in `put`.
            timeout: The time limit in seconds for each call of the transaction.

        Returns:
            The transaction. No request is sent yet.

        Example:
            async with client.transaction() as tx:
                found = await tx.get("counter")
                tx.put("counter", str(int(found.value) + 1))
        """
        return Transaction(self, fence, lambda: seconds_of(timeout))

    async def transact[Done](
        self,
        function: Callable[[Transaction], Awaitable[Done]],
        *,
        fence: FenceOption = None,
        timeout: Duration | None = None,
    ) -> Done:
        """Run `function(tx)` in a transaction, and retry it until it commits without a conflict.

        The function can run several times, so it should have no side effects other than calls on `tx`. After a
        conflict, it waits in a queue for its keys, so it rarely runs more than twice. Until the commit, this client's
        own writes and current reads raise `RuntimeError` in the function, except within `tx.outside()`.

        Args:
            function: Takes a `Transaction`. It cannot be a generator, and it cannot start another transaction.
            fence: Commit only while this lock is held, as in `put`.
            timeout: The time limit in seconds for all attempts together.

        Returns:
            The function's result from the attempt that committed.

        Raises:
            Aborted: The transaction did not commit within the timeout. Nothing was written.
            OutcomeUnknown: The commit got no response. It was applied completely or not at all.
            RuntimeError: This client is already running a transaction in the calling thread or task.
        """
        with span_of("transact", is_parent=True), self._core.meter.timing("transact"):
            return await self._attempts(fence, timeout).run(function)

    @overload
    def transactional[**Parameters, Done](  # type: ignore[overload-overlap]  # A function's second parameter is no transaction.
        self, function: Callable[Concatenate[Transaction, Parameters], Awaitable[Done]]
    ) -> Transactional[Transaction, Parameters, Coroutine[Any, Any, Done]]: ...

    @overload
    def transactional[Owner, **Parameters, Done](
        self, function: Callable[Concatenate[Owner, Transaction, Parameters], Awaitable[Done]]
    ) -> TransactionalMethod[Owner, Transaction, Parameters, Coroutine[Any, Any, Done]]: ...

    @overload
    def transactional(
        self, *, fence: FenceOption = None, timeout: Duration | None = None
    ) -> Decorator[Transaction]: ...

    def transactional(
        self, function: Callable[..., Any] | None = None, *, fence: FenceOption = None, timeout: Duration | None = None
    ) -> Any:
        """Decorate a function or method so that each call runs it with `transact`.

        The transaction is passed as the first argument, or after `self` or `cls`. A caller that is already in a
        transaction passes it explicitly, and the function then runs as a part of that transaction. Its exception
        discards only its own writes. A function that receives a running job commits only while that job is held.

        Args:
            function: The function. Omit it to pass options, as in `@client.transactional(timeout=30)`.
            fence, timeout: These apply to each call that starts a transaction, as in `transact`.

        Raises:
            TypeError: The function is a generator.
        """
        return decorator_or_wrapper(function, Transaction, self.transact, fence, timeout)

    def _own_calls(self, fence: Fences = None) -> OwnCalls:
        return OwnCalls(self, fence)

    def _reservation(self, timeout: float | None) -> Reservation:
        return Reservation(self._core.reserver, timeout)

    def _attempts(self, fence: FenceOption, timeout: Duration | None) -> Attempts:
        core = self._core
        return Attempts(self, core.retry_queue, core.clock, fence, core.seconds(timeout))
