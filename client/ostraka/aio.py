"""The asyncio client.

    async with Client("127.0.0.1:7401") as client:
        await client.put("greeting", "hello")
        found = await client.get("greeting")

Share one client between all tasks, because it batches concurrent calls. Any call can be cancelled. A client is bound to
the event loop of its first call, and raises RuntimeError on any other loop.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from ostraka._calls.batcher import Batcher
from ostraka._calls.caller import Caller
from ostraka._calls.scan import Scan
from ostraka._calls.tracing import span_of
from ostraka._calls.writer import CLOSE_TIMEOUT_S, Writer
from ostraka._client.keys import KeyClient
from ostraka._client.transactional import decorate
from ostraka._codec import (
    SMALLEST_KEY,
    Bytes,
    Duration,
    Fence,
    as_bytes,
    seconds_of,
)
from ostraka._leases.lease import DEFAULT_TTL_S, Lease, Leasing, Lost
from ostraka._routing.endpoints import (
    DEFAULT_HOST,
    DEFAULT_PORT,
    DEFAULT_TIMEOUT_S,
    ClientFactories,
    File,
    announce_if_ambient,
    endpoints_of,
    tls_of,
)
from ostraka._routing.nodes import Nodes
from ostraka._routing.policies import Balancer, Name, policy, with_weights
from ostraka._routing.router import Router
from ostraka._shared.tokens import Secret
from ostraka.access import Access
from ostraka.balancing import Policy
from ostraka.cache import Cache
from ostraka.clock import BootClock, Clock
from ostraka.election import Election
from ostraka.locks import Lock
from ostraka.recipes.barrier import Barrier
from ostraka.recipes.factories import RecipeFactories
from ostraka.recipes.permit import Permit
from ostraka.recipes.queue import Job, Queue
from ostraka.recipes.rwlock import ReadWriteLock
from ostraka.recipes.semaphore import Semaphore
from ostraka.transactions import Attempts, RetryQueue, Transaction
from ostraka.transport import Transport, process
from ostraka.transport.credentials import WithToken, with_token
from ostraka.transport.grpc import GrpcTransport
from ostraka.watches import Subscription, Watch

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
    "Scan",
    "Semaphore",
    "Subscription",
    "Transaction",
    "Watch",
]

Done = TypeVar("Done")
Parameters = ParamSpec("Parameters")
Owner = TypeVar("Owner")


class Client(KeyClient, RecipeFactories, ClientFactories):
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

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        host: str | None = None,
        port: int | None = None,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        balancer: Balancer = "round_robin",
        weights: Mapping[str, float] | None = None,
        zone: str = "",
        stay_in_zone: bool = False,
        hedge: bool = False,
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
                "round_robin", "random", "weighted" and "least_loaded"; the last two adapt to each node's latency and
                load. You can also pass weights, such as {"db1:7401": 3, "db2:7401": 1}, or your own policy (see
                `ostraka.balancing`).
            weights: A weight for each endpoint, for use with any balancer. The default weight is 1.
            zone: The client's location. "least_loaded" prefers nodes in this zone if they are about equally fast.
            stay_in_zone: If true, send reads only to nodes in `zone`, as long as one of them responds.
            hedge: If true, also send a read to a second node when it exceeds the p95 latency of recent reads.
            ca: Enables TLS, and names the PEM file of the CA that signed the nodes' certificates. Without it, an
                "ostrakas://" endpoint uses the system's CA store.
            cert: The PEM file of the client's certificate, for nodes that require one.
            key: The PEM file of the client's private key. All three files are reloaded when they change.
            token: An access token, as `ostraka token create` prints it. It needs TLS, except for loopback addresses.
            token_file: A file that contains the token, instead of `token`. It is read again when it changes.

        Raises:
            ValueError: An argument or a file is invalid, or two arguments contradict each other.
        """
        endpoints = endpoints if endpoints is None or isinstance(endpoints, str) else tuple(endpoints)
        seeds, (named, by_address) = endpoints_of(endpoints, host, port), with_weights(balancer, weights)
        self._name, clock = ", ".join(seeds), BootClock() if _clock is None else _clock
        token = Secret(token) if isinstance(token, str) else token
        transport = GrpcTransport(tls=tls_of(endpoints, ca, cert, key)) if _transport is None else _transport
        transport = with_token(transport, token, token_file)
        # `_rng` would generate the same ids in every process that is forked before the first call.
        self._rng, self._ids = (random.Random(), random.SystemRandom()) if _random is None else (_random, _random)
        new_caller = partial(_new_caller, named, zone, stay_in_zone, self._rng, clock, hedge, bool(cert))
        self._new_caller = partial(new_caller, seeds=seeds, weights=by_address, transport=transport)
        self._start(clock, seconds_of(timeout))
        self._leasing = Leasing(self._caller, self._batcher, clock, self._ids, self._timeout)
        process.restart_after_fork(self)
        announce_if_ambient(self, seeds, is_default=(endpoints, host, port) == (None, None, None))

    def _start(self, clock: Clock, timeout: float) -> None:
        """Create the parts that belong to one process."""
        caller = self._new_caller()
        super().__init__(caller, Writer(caller, clock, self._ids), clock, timeout)
        self._batcher = Batcher(caller, self._writer, clock)
        self._retry_queue = RetryQueue(caller, clock, self._rng)

    def _restart_in_child(self) -> None:
        if self._rng is not self._ids:
            self._rng.seed()  # Otherwise all workers would choose the same nodes and retry at the same times.
        if self._caller.is_unused:
            return
        process.retain(dict(vars(self)))
        watching, was_closed = self._watching, self._leasing.is_closed
        self._caller.disown()
        self._start(self._clock, self._timeout)
        self._leasing.restart(self._caller, self._batcher)
        watching.successor = self._watching
        if was_closed:
            self._caller.close_unused()

    def _lend(self) -> None:
        """Let the next blocking call use the idle connections and sessions on its own thread."""
        direct = self._caller.direct
        direct.has_loans = direct.connections.lend()
        if direct.has_loans:
            self._writer.lend_sessions()

    def __repr__(self) -> str:
        return f"<ostraka.aio.Client of {self._name}>"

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
        try:
            await self._leasing.close(CLOSE_TIMEOUT_S)
            await self._writer.close()
        finally:
            await self._caller.close()
            await self._batcher.close()
            await self._watching.background.ended()

    # -- transaction functions

    def transaction(
        self, *, fence: Fence | Iterable[Fence] | None = None, timeout: Duration | None = None
    ) -> Transaction:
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

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[Done]],
        *,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: Duration | None = None,
    ) -> Done:
        """Run `function(tx)` in a transaction, and retry it until it commits without a conflict.

        The function can run several times, so it should have no side effects other than calls on `tx`.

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
        with span_of("transact", is_parent=True):
            return await self._attempts(fence, timeout).run(function)

    @overload
    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Awaitable[Done]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Done]]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Owner, Transaction, Parameters], Awaitable[Done]]
    ) -> Callable[Concatenate[Owner, Parameters], Coroutine[Any, Any, Done]]: ...

    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Awaitable[Done]] | Callable[..., Awaitable[Done]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Done]]:
        """Decorate a function or method so that each call runs it with `transact`.

        The transaction is passed as the first argument, or after `self` or `cls`. A caller that is already in a
        transaction passes it explicitly, and the function then runs as a part of that transaction.

        Raises:
            TypeError: The function is a generator.
        """
        return decorate(function, Transaction, self.transact)

    # -- leases, locks and queues

    def lease(
        self,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        id: int | None = None,
        near: Bytes = SMALLEST_KEY,
        on_lost: Lost | None = None,
    ) -> Lease:
        """Create a lease, which keeps keys alive for as long as this process renews it.

        Args:
            ttl: The number of seconds for which the lease lives after a renewal, from 0.1 seconds to 366 days.
            id: The id of a lease that was granted elsewhere. By default a new id is chosen.
            near: Any key that will use the lease. The lease is first granted in that key's shard.
            on_lost: A function or coroutine function that is called with the lease if it is lost, or if the client is
                closed while it renews the lease.

        Returns:
            The lease. It is not granted until you enter its `with` block or call `grant`.

        Raises:
            ValueError: `ttl` is out of range.

        Example:
            async with client.lease(ttl=10) as lease:
                await client.put("workers/7", "here", lease=lease)
        """
        return Lease(self._leasing, id, seconds_of(ttl), on_lost, as_bytes(near))

    def lock(
        self,
        name: Bytes,
        timeout: Duration | None = None,
        sleep: Duration | None = None,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        *,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        renew: bool = True,
        label: str = "",
        on_lost: Lost | None = None,
    ) -> Lock:
        """Create a distributed lock. The arguments before `renew` follow those of redis-py.

        Args:
            name: The lock's name. Lock names are separate from keys.
            timeout: The number of seconds after the last renewal at which the lock expires. The default is 10.
            sleep: Has no effect, because waiters do not poll.
            blocking: If false, do not wait for another holder.
            blocking_timeout: The maximum number of seconds to wait for the lock. By default there is no limit.
            thread_local: If true, each thread or task that uses this object is a separate owner. If false, any thread
                or task can release the lock.
            raise_on_release_error: If false, a failed release at the end of a block is logged instead of raised.
            renew: If false, do not renew the lock. It then expires after `timeout` seconds unless it is extended.
            label: The holder's name in listings. The default is `host:pid`.
            on_lost: A function or coroutine function that is called with the lock if it is lost, or if the client is
                closed while it renews the lock.

        Returns:
            The lock. It is not acquired until you enter its block or call `acquire`.

        Raises:
            ValueError: `name` is empty, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.lock("orders/17") as lock:
                await client.put("orders/17/state", "paid", fence=lock)
        """
        return Lock(
            self._leasing,
            as_bytes(name),
            seconds_of(timeout),
            sleep=seconds_of(sleep),
            blocking=blocking,
            blocking_timeout=seconds_of(blocking_timeout),
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
            renew=renew,
            label=label,
            on_lost=on_lost,
        )

    def election(
        self,
        name: Bytes,
        value: Bytes = b"",
        *,
        timeout: Duration | None = None,
        blocking_timeout: Duration | None = None,
        label: str = "",
        on_lost: Lost | None = None,
    ) -> Election:
        """Create an election, which has one leader at a time among the clients that campaign under its name.

        Args:
            name: The election's name. Elections and locks share one namespace.
            value: The value that observers see while this candidate is the leader, such as its address.
            timeout: The number of seconds after the last renewal at which the leadership expires. The default is 10.
            blocking_timeout: The maximum number of seconds to wait for the leadership. By default there is no limit.
            label: The candidate's name in listings. The default is `host:pid`.
            on_lost: A function or coroutine function that is called with one argument if the leadership is lost.

        Returns:
            The election. It does not campaign until you enter its block or call `campaign`.

        Raises:
            ValueError: `name` is empty, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.election("scheduler", value="host-1") as election:
                await client.put("scheduler/last-run", "12:00", fence=election)
        """
        lock = self.lock(
            name, timeout, blocking_timeout=blocking_timeout, thread_local=False, label=label, on_lost=on_lost
        )
        return Election(self._leasing, lock, as_bytes(value))

    def queue(self, name: Bytes, *, ttl: Duration = DEFAULT_TTL_S) -> Queue:
        """Create a handle for a work queue, which delivers each job to one worker at a time.

        Args:
            name: The queue's name.
            ttl: The number of seconds after which the job of a dead worker is delivered again.

        Returns:
            The queue. No request is sent yet.

        Raises:
            ValueError: `name` is empty, or `ttl` is out of range.

        Example:
            queue = client.queue("emails")
            await queue.put("ada@example.com")
            async with queue.take(timeout=5) as job:
                print(job.text)
        """
        return Queue(self, name, ttl)

    # -- internals

    def _attempts(self, fence: Fence | Iterable[Fence] | None, timeout: Duration | None) -> Attempts:
        return Attempts(self, self._retry_queue, self._clock, fence, self._seconds(timeout))


def _new_caller(
    balancer: Name | Policy,
    zone: str,
    stay_in_zone: bool,
    rng: random.Random,
    clock: Clock,
    hedge: bool,
    has_certificate: bool,
    *,
    seeds: list[str],
    weights: Mapping[str, float],
    transport: Transport,
) -> Caller:
    """Create the object that routes and sends a client's calls in one process."""
    nodes = Nodes(seeds, policy(balancer, rng, zone), rng, weights=weights, zone=zone, stay_in_zone=stay_in_zone)
    router, is_builtin = Router(nodes, rng), isinstance(balancer, str)
    has_credentials = has_certificate or isinstance(transport, WithToken)
    return Caller(router, transport, clock, hedge=hedge, reads_directly=is_builtin, has_credentials=has_credentials)
