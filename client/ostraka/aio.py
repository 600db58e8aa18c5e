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
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from ostraka._calls.batcher import Batcher
from ostraka._calls.caller import Caller
from ostraka._calls.scan import PAGE_KEYS, Scan
from ostraka._calls.writer import CLOSE_TIMEOUT_S, Writer
from ostraka._codec import (
    END_OF_KEYS,
    SMALLEST_KEY,
    Fence,
    ReadOptions,
    SortBy,
    as_bytes,
    delete_result,
    fenced,
    get_result,
    key_or_range,
    key_range,
    leased_put,
    lowest,
    put_order_and_filters,
    put_result,
    routing_key,
    single_revision,
)
from ostraka._leases.lease import DEFAULT_TTL_S, Lease, Leasing, Lost
from ostraka._routing.endpoints import (
    DEFAULT_HOST,
    DEFAULT_PORT,
    DEFAULT_TIMEOUT_S,
    ClientFactories,
    File,
    endpoints_of,
    tls_of,
)
from ostraka._routing.nodes import Nodes
from ostraka._routing.policies import Balancer, policy, with_weights
from ostraka._routing.router import Router
from ostraka._transactional import decorate
from ostraka._watch_client import WatchClient
from ostraka.clock import BootClock, Clock
from ostraka.election import Election
from ostraka.errors import NotUpgraded
from ostraka.locks import Lock
from ostraka.position import Position
from ostraka.transactions import Attempts, RetryQueue, Transaction
from ostraka.transport import Transport, process
from ostraka.transport.grpc import GrpcTransport
from ostraka.txn import Compare, Operation, Txn
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.values import DeleteResult, KeyValue, PutResult, Read, TxnResult

__all__ = ["DEFAULT_HOST", "DEFAULT_PORT", "DEFAULT_TIMEOUT_S", "Balancer", "Client", "Scan"]

Done = TypeVar("Done")
Parameters = ParamSpec("Parameters")
Owner = TypeVar("Owner")


class Client(WatchClient, ClientFactories):
    """A client of one cluster. One endpoint is enough, because the client discovers the other nodes.

    Every call ends within its `timeout`, even if no node responds. Until then it is retried. A retried write is
    applied at most once, and raises `OutcomeUnknown` if its result is still unknown at the deadline. A failed call
    raises a subclass of `OstrakaError`, and invalid arguments raise `ValueError` or `TypeError`.

    Keys and values can be bytes, or str that is encoded as UTF-8. Results are always bytes.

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
        timeout: float = DEFAULT_TIMEOUT_S,
        balancer: Balancer = "round_robin",
        weights: Mapping[str, float] | None = None,
        zone: str = "",
        stay_in_zone: bool = False,
        hedge: bool = False,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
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

        Raises:
            ValueError: An argument is invalid, or two arguments contradict each other.
        """
        endpoints = endpoints if endpoints is None or isinstance(endpoints, str) else tuple(endpoints)
        seeds = endpoints_of(endpoints, host, port)
        self._name = ", ".join(seeds)
        named, by_address = with_weights(balancer, weights)
        clock = BootClock() if _clock is None else _clock
        transport = GrpcTransport(tls=tls_of(endpoints, ca, cert, key)) if _transport is None else _transport
        # `rng` would generate the same ids in every process that is forked before the first call.
        rng, self._ids = (random.Random(), random.SystemRandom()) if _random is None else (_random, _random)

        def new_caller() -> Caller:
            chosen = policy(named, rng, zone)
            nodes = Nodes(seeds, chosen, rng, weights=by_address, zone=zone, stay_in_zone=stay_in_zone)
            return Caller(Router(nodes, rng), transport, clock, hedge=hedge, reads_directly=isinstance(named, str))

        self._rng, self._new_caller = rng, new_caller
        self._start(clock, timeout)
        self._leasing = Leasing(self._caller, self._batcher, clock, self._ids, timeout)
        process.restart_after_fork(self)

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

    # -- keys

    async def get(
        self,
        key: bytes | str,
        *,
        revision: int | Position | None = None,
        at: datetime | None = None,
        serializable: bool = False,
        max_staleness: float | None = None,
        min_revision: int | Position | None = None,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Read one key.

        By default the read is linearizable: it sees every write that was acknowledged before the call. Any node can
        serve it, after confirming that it is up to date.

        Args:
            key: The key.
            revision: Read the key as it was at this revision of its shard, or at this position.
            at: Read the key as it was at this time, by the leaders' clocks. A naive datetime is local time.
            serializable: If true, read a node's local state. The result can be stale, but needs no quorum.
            max_staleness: Accept a result that is at most this many seconds old.
            min_revision: With `serializable` or `max_staleness`, require a result that is at least as recent as this
                revision, for example the revision of your own write.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The key with its value and revisions, or None if the key does not exist.

        Raises:
            Compacted: The cluster no longer keeps the history for `revision` or `at`.
            FutureRevision: `revision` does not exist yet.
            ValueError: `at` is in the future, or the options contradict each other.
            Retryable: The cluster did not respond in time.

        Example:
            found = await client.get("greeting")
            print(found.value if found else "no such key")
        """
        if revision is None and at is None and max_staleness is None and min_revision is None and not serializable:
            return await self._batcher.get(as_bytes(key), self._seconds(timeout))
        options = ReadOptions(revision, at, serializable, max_staleness, min_revision)
        return get_result((await self._get(key, options, timeout)).get)

    async def read(
        self,
        key: bytes | str,
        *,
        revision: int | Position | None = None,
        at: datetime | None = None,
        serializable: bool = False,
        max_staleness: float | None = None,
        min_revision: int | Position | None = None,
        timeout: float | None = None,
    ) -> Read:
        """Read one key, with details about the read. The arguments and exceptions are those of `get`.

        Returns:
            The key or None, the revision that was read, the staleness of the result, and the id of the key's lease.
        """
        options = ReadOptions(revision, at, serializable, max_staleness, min_revision)
        response = (await self._get(key, options, timeout)).get
        return Read(
            kv=get_result(response),
            revision=response.header.revision,
            read_revision=response.read_revision,
            staleness=None if max_staleness is None else response.staleness_ms / 1000,
            lease=response.kv.lease,
        )

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        prev: bool = False,
        ttl: float | None = None,
        lease: Lease | int | None = None,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: float | None = None,
    ) -> PutResult:
        """Set the value of a key.

        Each put replaces the key's expiry. A put without `ttl` or `lease` makes the key permanent.

        Args:
            key: The key, which must not be empty.
            value: The new value.
            prev: If true, also return the previous value.
            ttl: Delete the key after this many seconds, from 0.1 seconds to 366 days.
            lease: Delete the key when this lease ends. Pass a lease or its id.
            fence: Apply the write only while this lock is held. Pass a lock, a (name, token) pair, or a list of them.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The revision of the write, and the previous value if `prev` is true.

        Raises:
            Fenced, LockNotOwnedError: A lock in `fence` is no longer held. Nothing was written.
            NoSuchLease: `lease` has ended or was never granted.
            TooLarge: The key or the value exceeds its size limit.
            Retryable: The cluster was unavailable, and the write was not applied.
            OutcomeUnknown: No response arrived in time. The write may have been applied.

        Example:
            await client.put("sessions/ada", "active", ttl=1800)
        """
        raw_key, raw_value = as_bytes(key), as_bytes(value)
        if not prev and ttl is None and lease is None and fence is None:
            return await self._batcher.put(raw_key, raw_value, self._seconds(timeout))
        request = kv_pb2.PutRequest(key=raw_key, value=raw_value, prev_kv=prev)
        if ttl is None and lease is None:
            command = fenced(fence, put=request)
        elif ttl is not None and lease is not None:
            raise ValueError("pass either ttl or lease, not both: a key with a lease expires when the lease ends")
        else:
            command = fenced(fence, leased_put=leased_put(request, lease, ttl, self._leasing.draw))
        seconds, anchor = self._seconds(timeout), lowest(raw_key, command)
        alone = prev or self._caller.router.shard_of(anchor) != self._caller.router.shard_of(raw_key)
        write = self._writer.write if alone else self._batcher.write
        leased = [] if lease is None else [(raw_key, lease)]
        return put_result((await self._leasing.put(leased, partial(write, command, anchor), seconds)).put)

    async def delete(
        self,
        key: bytes | str | None = None,
        end: bytes | str | None = None,
        *,
        prefix: bytes | str | None = None,
        prev: bool = False,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Delete one key, the keys in [key, end), or all keys with a prefix.

        The delete is atomic, even across shards, which limits it to about 20,000 keys with 128-byte values per shard.
        To delete more, read a page with `range(limit=..., keys_only=True)`, delete from its first key to its last key
        + b"\\0", and repeat until a page is empty.

        Args:
            key: The key, or the start of the range.
            end: The end of the range, which is excluded.
            prefix: Delete all keys that start with this, instead of `key` and `end`.
            prev: If true, also return the deleted keys and values.
            fence: Apply the write only while this lock is held. Pass a lock, a (name, token) pair, or a list of them.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The revision and the number of deleted keys, which is 0 if no key matched.

        Raises:
            Fenced, LockNotOwnedError: A lock in `fence` is no longer held. Nothing was deleted.
            TooLarge: The range contains too much data. Nothing was deleted.
            Retryable: The cluster was unavailable, and the write was not applied.
            OutcomeUnknown: No response arrived in time. The write may have been applied.
        """
        request, seconds = kv_pb2.DeleteRequest(prev_kv=prev), self._seconds(timeout)
        request.key, request.range_end = key_or_range(key, end, prefix)
        command = fenced(fence, delete=request)
        named: bytes = request.key
        key = lowest(named, command)
        is_small = not (prev or request.range_end) and self._caller.router.shard_of(
            key
        ) == self._caller.router.shard_of(named)
        return delete_result((await (self._batcher if is_small else self._writer).write(command, key, seconds)).delete)

    def range(
        self,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        *,
        prefix: bytes | str | None = None,
        limit: int | None = None,
        page_size: int = PAGE_KEYS,
        keys_only: bool = False,
        sort_by: SortBy = "key",
        descending: bool = False,
        mod_revisions: tuple[int | None, int | None] = (None, None),
        create_revisions: tuple[int | None, int | None] = (None, None),
        revision: int | Position | None = None,
        at: datetime | None = None,
        serializable: bool = False,
        max_staleness: float | None = None,
        min_revision: int | None = None,
        timeout: float | None = None,
    ) -> Scan:
        """Iterate over the keys in [start, end), or over all keys with a prefix.

        The keys are read in pages while you iterate. All pages show the same revision of each shard, regardless of
        concurrent writes. `revision`, `at`, `serializable`, `max_staleness` and `min_revision` work as in `get`.

        Args:
            start, end: The first key, and the excluded end of the range. Each is unbounded by default.
            prefix: Read all keys that start with this, instead of `start` and `end`.
            limit: The maximum number of keys to return.
            page_size: The maximum number of keys in one response.
            keys_only: If true, omit the values.
            sort_by: "key", "version", "create", "mod" or "value". With any order other than "key", the whole result
                must fit in one response.
            descending: If true, reverse the order.
            mod_revisions: Return only keys last modified between these two revisions, inclusive. None is no bound.
            create_revisions: The same filter for the revision at which a key was created.
            timeout: The time limit in seconds for each page. The default is the client's timeout.

        Returns:
            An iterator over the keys. Its `revision` and `position` identify the state that it reads.

        Raises:
            Compacted: During the iteration, if the cluster no longer keeps the revision that is being read.
            TooLarge: During the iteration, if a result that is not sorted by key does not fit in one response.
            Retryable: During the iteration, if the cluster did not respond in time.

        Example:
            async for row in client.range(prefix="users/"):
                print(row.key, row.value)
        """
        if limit is not None and limit < 0:
            raise ValueError(f"limit must be 0 or more; got {limit}")
        if page_size < 1:
            raise ValueError(f"page_size must be 1 or more; got {page_size}")
        request = kv_pb2.RangeRequest(keys_only=keys_only)
        request.key, request.range_end = key_range(start, end, prefix)
        put_order_and_filters(request, sort_by, descending, mod_revisions, create_revisions)
        ReadOptions(revision, at, serializable, max_staleness, min_revision).put_into(request)
        seconds = self._seconds(timeout)
        return Scan(lambda page: self._range(page, seconds), request, limit, page_size)

    async def count(
        self,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        *,
        prefix: bytes | str | None = None,
        revision: int | Position | None = None,
        at: datetime | None = None,
        serializable: bool = False,
        max_staleness: float | None = None,
        min_revision: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Count the keys in a range without reading them. The arguments and exceptions are those of `range`.

        Returns:
            The number of keys that `range` would return.
        """
        request = kv_pb2.RangeRequest(count_only=True)
        request.key, request.range_end = key_range(start, end, prefix)
        ReadOptions(revision, at, serializable, max_staleness, min_revision).put_into(request)
        return (await self._range(request, self._seconds(timeout))).count

    async def txn(
        self,
        compares: Iterable[Compare] = (),
        *,
        then: Iterable[Operation[Any]] = (),
        otherwise: Iterable[Operation[Any]] = (),
        fence: Fence | Iterable[Fence] | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        """Run a conditional transaction atomically. `ostraka.txn` provides the compares and operations.

        A transaction that contains no writes is executed as a read.

        Args:
            compares: The conditions.
            then: The operations to execute if all compares are true.
            otherwise: The operations to execute if any compare is false.
            fence: Apply the write only while this lock is held. Pass a lock, a (name, token) pair, or a list of them.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The results of the executed operations. The returned object is true if all compares were true.

        Raises:
            InvalidRequest: One list of operations puts a key twice, or both puts and deletes it.
            Fenced, LockNotOwnedError: A lock in `fence` is no longer held. Nothing was written.
            TooLarge: The transaction or its response exceeds a limit.
            Retryable: The cluster was unavailable, and the write was not applied.
            OutcomeUnknown: No response arrived in time. The write may have been applied.

        Example:
            if await client.txn([value("door") == "shut"], then=[Put("door", "open")]):
                print("opened the door")
        """
        transaction = Txn(compares, then=then, otherwise=otherwise)
        command = Command()
        transaction.put_into(command)
        seconds = self._seconds(timeout)
        if transaction.writes and fence is None and (keys := transaction.single_keys()):
            return transaction.read(await self._batcher.txn(command, keys, seconds))
        key = routing_key(command.txn) or SMALLEST_KEY
        if transaction.writes or fence is not None:
            write = fenced(fence, txn=command.txn)
            send = partial(self._writer.write, write, lowest(key, write))
            reply = await self._leasing.put(transaction.leased(), send, seconds)
        else:
            reply = await self._caller.call(command.SerializeToString(), key, write=False, timeout=seconds)
        return transaction.read(reply.txn)

    def transaction(self, *, fence: Fence | Iterable[Fence] | None = None, timeout: float | None = None) -> Transaction:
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
        return Transaction(self, fence, lambda: timeout)

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[Done]],
        *,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: float | None = None,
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

    async def position(self, *, at: datetime | None = None, timeout: float | None = None) -> Position:
        """Return the current revisions of all shards. Pass the result as `revision=` to reads, or to `compact`.

        Args:
            at: Return the position at this past time instead. Each shard is then looked up separately, so a
                cross-shard transaction that committed at about that time may be only partly visible.
            timeout: The time limit in seconds. The default is the client's timeout.

        Raises:
            Compacted: The cluster no longer keeps the history for `at`.
            Retryable: The cluster did not respond in time.
        """
        request = kv_pb2.RangeRequest(key=SMALLEST_KEY, range_end=END_OF_KEYS, count_only=True, without_count=True)
        ReadOptions(at=at).put_into(request)
        seconds, began = self._seconds(timeout), self._clock.now()
        answer = await self._range(request, seconds)
        if answer.HasField("position") and at is None:
            answer = await self._range_atomically(request, began + seconds - self._clock.now()) or answer
        if answer.HasField("position"):
            return Position(answer.position)
        return Position.at(answer.read_revision, SMALLEST_KEY, b"")

    # -- leases and locks

    def lease(
        self,
        ttl: float = DEFAULT_TTL_S,
        *,
        id: int | None = None,
        near: bytes | str = SMALLEST_KEY,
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
        return Lease(self._leasing, id, ttl, on_lost, as_bytes(near))

    def lock(
        self,
        name: bytes | str,
        timeout: float | None = None,
        sleep: float | None = None,
        blocking: bool = True,
        blocking_timeout: float | None = None,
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
            name,
            timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
            renew=renew,
            label=label,
            on_lost=on_lost,
        )

    def election(
        self,
        name: bytes | str,
        value: bytes | str = b"",
        *,
        timeout: float | None = None,
        label: str = "",
        on_lost: Lost | None = None,
    ) -> Election:
        """Create an election, which has one leader at a time among the clients that campaign under its name.

        Args:
            name: The election's name. Elections and locks share one namespace.
            value: The value that observers see while this candidate is the leader, such as its address.
            timeout: The number of seconds after the last renewal at which the leadership expires. The default is 10.
            label: The candidate's name in listings. The default is `host:pid`.
            on_lost: A function or coroutine function that is called with one argument if the leadership is lost.

        Returns:
            The election. It does not campaign until you enter its block or call `campaign`.

        Raises:
            ValueError: `name` is empty, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.election("scheduler", value="host-1") as election:
                await client.put("scheduler/last-run", "12:00", fence=election.lock)
        """
        lock = self.lock(name, timeout, thread_local=False, label=label, on_lost=on_lost)
        return Election(self._leasing, lock, value)

    # -- internals

    def _attempts(self, fence: Fence | Iterable[Fence] | None, timeout: float | None) -> Attempts:
        return Attempts(self, self._retry_queue, self._clock, fence, self._seconds(timeout))

    def _get(self, key: bytes | str, options: ReadOptions, timeout: float | None) -> Awaitable[Reply]:
        """Start a read of one key. This is a plain function, to avoid creating another coroutine for each get."""
        raw = as_bytes(key)
        command = Command()
        request = command.get
        request.key = raw
        options.put_into(request)
        return self._caller.read(command.SerializeToString(), raw, timeout=self._seconds(timeout))

    async def _range(self, request: kv_pb2.RangeRequest, timeout: float) -> kv_pb2.RangeResponse:
        command = Command(range=request)
        if request.HasField("position"):  # A node of the first release ignores the position and reads the revision.
            command.range.revision = single_revision(request)
        reply = await self._caller.read(command.SerializeToString(), request.key, timeout=timeout, is_small=False)
        if request.HasField("position") and not command.range.revision and not reply.range.HasField("position"):
            raise NotUpgraded(
                f"node {reply.range.header.node} runs an older release, which can read at a position only if the "
                "position has one revision for the whole range"
            )
        return reply.range

    async def _range_atomically(self, request: kv_pb2.RangeRequest, timeout: float) -> kv_pb2.RangeResponse | None:
        """Read a range of several shards atomically. Return None if the cluster has no cross-shard transactions."""
        command = Command(txn=kv_pb2.TxnRequest(then=[kv_pb2.Operation(range=request)]))
        try:
            reply = await self._caller.call(command.SerializeToString(), request.key, write=False, timeout=timeout)
        except NotUpgraded:
            return None
        return reply.txn.responses[0].range
