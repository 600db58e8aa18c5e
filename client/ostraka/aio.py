"""The asyncio client.

    async with Client("127.0.0.1:7401") as client:
        await client.put("greeting", "hello")
        found = await client.get("greeting")

Share one client between all tasks: it batches concurrent calls. Each call may be cancelled. A client belongs to the
event loop of its first call; on another one, calls raise RuntimeError.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from ostraka._administration import Administration, checked_timeout
from ostraka._balancer import Balancer, policy, with_weights
from ostraka._batcher import Batcher
from ostraka._caller import Caller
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
from ostraka._endpoints import (
    DEFAULT_HOST,
    DEFAULT_PORT,
    DEFAULT_TIMEOUT_S,
    File,
    Named,
    endpoints_of,
    tls_of,
)
from ostraka._leasing import DEFAULT_TTL_S, Lease, Leasing, Lost
from ostraka._nodes import Nodes
from ostraka._over_shards import OverShards
from ostraka._router import Router
from ostraka._scan import PAGE_KEYS, Scan
from ostraka._transactional import Decorated
from ostraka._writer import CLOSE_TIMEOUT_S, Writer
from ostraka.clock import BootClock, Clock
from ostraka.election import Election
from ostraka.errors import NotUpgraded
from ostraka.locks import Lock
from ostraka.position import Position
from ostraka.tls import Tls
from ostraka.transactions import Repeating, Transaction
from ostraka.transport import Transport
from ostraka.txn import Compare, Operation, Txn
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.values import DeleteResult, KeyValue, PutResult, Read, TxnResult

__all__ = ["DEFAULT_HOST", "DEFAULT_PORT", "DEFAULT_TIMEOUT_S", "Balancer", "Client", "Scan"]

Done = TypeVar("Done")
Parameters = ParamSpec("Parameters")
Owner = TypeVar("Owner")


class Client(Administration, Named):
    """A client of one cluster. One endpoint is enough: the other nodes are learned from it.

    Every call ends within `timeout` seconds (its own, or the client's), also when no node answers. It raises
    OstrakaError, or ValueError and TypeError for invalid arguments. Calls are retried until their deadline. So are
    writes, which still take effect at most once; one without a definite answer by then raises OutcomeUnknown.

    Keys and values may be bytes or str (UTF-8); what comes back is bytes.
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
        """`endpoints`: "host:port" ("[::1]:7401" for IPv6), or several; or `host` and `port`. The port is 7401 unless
        it is given. Connects with the first call, not here.

        `balancer` spreads reads over the nodes; writes go to the leader. "round_robin": each in turn. "random". Two
        follow how fast and how busy the nodes are: "weighted" and "least_loaded". Or a weight per endpoint, such as
        {"db1:7401": 3, "db2:7401": 1}, or an object of yours (see `ostraka.balancing`). `weights`: the same for any
        balancer; an endpoint without a weight has 1.

        `zone`: where this client is. "least_loaded" prefers nodes there among equals; with `stay_in_zone` all reads go
        to them, while one answers. `hedge`: ask a second node when a read takes longer than most.

        `ca`: connect with TLS, to nodes whose certificates an authority of this file has signed. With an endpoint
        "ostrakas://db1:7401" and no `ca`, to those that this machine trusts. `cert` and `key`: the client's own, where
        nodes ask for one. All are files in PEM, read again when they change.

        Raises ValueError for what makes no sense.
        """
        self._timeout = checked_timeout(timeout)
        if endpoints is not None and not isinstance(endpoints, str):
            endpoints = tuple(endpoints)
        seeds = endpoints_of(endpoints, host, port)
        self._name = ", ".join(seeds)
        named, by_address = with_weights(balancer, weights)
        rng = random.Random() if _random is None else _random
        nodes = Nodes(seeds, policy(named, rng, zone), rng, weights=by_address, zone=zone, stays_in_zone=stay_in_zone)
        clock = self._clock = BootClock() if _clock is None else _clock
        transport = _grpc(tls_of(endpoints, ca, cert, key)) if _transport is None else _transport
        self._caller = Caller(Router(nodes, rng), transport, clock, hedge=hedge)
        # Not `rng`: in a process that was forked before the first call it would draw the same ids.
        ids = random.SystemRandom() if _random is None else _random
        self._writer = Writer(self._caller, clock, ids)
        self._batcher = Batcher(self._caller, self._writer, clock)
        self._over_shards = OverShards(self._caller, self._writer, clock)
        self._repeating = Repeating(self, clock, rng)
        self._leasing = Leasing(self._caller, self._batcher, clock, ids, timeout)

    def __repr__(self) -> str:
        return f"<ostraka.aio.Client of {self._name}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Give back leases and locks, close the client's sessions, in at most half a second each, and all connections.
        Calls in flight raise ClientClosed, or OutcomeUnknown for a write that was sent."""
        try:
            await self._leasing.close(CLOSE_TIMEOUT_S)
            await self._writer.close()
        finally:
            await self._caller.close()
            await self._batcher.close()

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
        """The key, or None if it does not exist. By default the read is linearizable: it sees every write acknowledged
        before.

        `revision` and `at` read the past: the key at this revision of its shard or at this position, or at this time by
        the leaders' clocks (a datetime without a zone is local time). Both raise Compacted if the servers no longer
        keep that history, and `at` ValueError if it is yet to come.

        `serializable` and `max_staleness` let any node answer, not only the leader. A serializable read may be stale,
        and works without a majority. With `max_staleness` the answer is at most so many seconds old. `min_revision`
        makes either at least as recent as this revision, for example that of your own write."""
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
        """Like `get`, but also returns which revision was read and how stale it may be."""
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
        """Set the key. `prev`: also return the previous value.

        With `ttl` the key expires after so many seconds; with `lease` it goes when that ends. A later put without them
        keeps it for good. With `fence`, a lock that you hold (or several), the put takes effect only while it is still
        held, and else raises Fenced.
        """
        raw_key, raw_value = as_bytes(key), as_bytes(value)
        if not prev and ttl is None and lease is None and fence is None:
            return await self._batcher.put(raw_key, raw_value, self._seconds(timeout))
        request = kv_pb2.PutRequest(key=raw_key, value=raw_value, prev_kv=prev)
        if ttl is None and lease is None:
            command = fenced(fence, put=request)
        elif ttl is not None and lease is not None:
            raise ValueError("ttl and lease are both given: a lease has a ttl of its own")
        else:
            command = fenced(fence, leased_put=leased_put(request, lease, ttl, self._leasing.draw))
        seconds, anchor = self._seconds(timeout), lowest(raw_key, command)
        alone = prev or self._caller.shard_of(anchor) != self._caller.shard_of(raw_key)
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
        """Delete one key, the keys of [key, end), or all keys with `prefix`. `prev`: also return what was deleted.
        `fence`: as for `put`.

        All are deleted at once, whichever shards they are in. That limits it to some 20,000 keys of 128 bytes a shard:
        beyond that it raises TooLarge and deletes nothing. To delete more, go page by page: `range` with a
        `limit` and keys_only=True, then `delete` from the first key of the page to the last one + b"\\0", until a page
        is empty."""
        request, seconds = kv_pb2.DeleteRequest(prev_kv=prev), self._seconds(timeout)
        request.key, request.range_end = key_or_range(key, end, prefix)
        command = fenced(fence, delete=request)
        named: bytes = request.key
        key = lowest(named, command)
        is_small = not (prev or request.range_end) and self._caller.shard_of(key) == self._caller.shard_of(named)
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
        """The keys of [start, end), or all keys with `prefix`; at most `limit`. The options of `get` apply.

        Keys are read in pages of `page_size` while you iterate, each page with its own deadline. All pages show one
        revision of each shard, the scan's `position`, whatever is written meanwhile. A scan that takes longer than the
        servers keep history raises Compacted.

        `mod_revisions`, `create_revisions`: only keys last put, or created, between these two revisions, inclusive;
        None is no bound. `descending`: last key first. `sort_by` another field: the servers sort the whole range, and
        the result must fit into one answer, else the scan raises TooLarge.
        """
        if limit is not None and limit < 0:
            raise ValueError(f"limit is {limit}; it must be 0 or more")
        if page_size < 1:
            raise ValueError(f"page_size is {page_size}; it must be 1 or more")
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
        """The number of keys that `range` would return."""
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
        """Execute `then` if all compares hold, else `otherwise`, atomically and under one revision. `ostraka.txn` has
        the compares and operations.

            done = client.txn([value("door") == "shut"], then=[Put("door", "open")], otherwise=[Get("door")])

        A list that puts a key twice, or puts and deletes it, raises InvalidRequest. A transaction without writes is a
        read. `fence`: as for `put`.
        """
        transaction = Txn(compares, then=then, otherwise=otherwise)
        command = Command()
        command.txn.SetInParent()
        transaction.fill(command.txn)
        key, seconds = routing_key(command.txn) or SMALLEST_KEY, self._seconds(timeout)
        if transaction.writes or fence is not None:
            write = fenced(fence, txn=command.txn)
            send = partial(self._writer.write, write, lowest(key, write))
            reply = await self._leasing.put(transaction.leased(), send, seconds)
        else:
            reply = await self._caller.call(command.SerializeToString(), key, write=False, timeout=seconds)
        return transaction.read(reply.txn)

    def transaction(self, *, fence: Fence | Iterable[Fence] | None = None, timeout: float | None = None) -> Transaction:
        """A transaction that reads first and then writes, to be used as a context manager: leaving it commits. See
        `ostraka.transactions`; `transact` also repeats it. `fence`: as for `put`. `timeout`: of each of its calls."""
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
        return await self._repeating.run(function, fence, self._seconds(timeout))

    @overload
    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Awaitable[Done]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Done]]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Owner, Transaction, Parameters], Awaitable[Done]]
    ) -> Callable[Concatenate[Owner, Parameters], Coroutine[Any, Any, Done]]: ...

    def transactional(  # type: ignore[misc]
        self, function: Callable[Concatenate[Transaction, Parameters], Awaitable[Done]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Done]]:
        """Decorate a function or method so that each call runs it with `transact`.

        The transaction is passed as the first argument, or after `self` or `cls`. A caller that is already in a
        transaction passes it explicitly, and the function then runs as a part of that transaction.

        Raises:
            TypeError: The function is a generator.
        """
        decorated = Decorated(function)

        @decorated.wraps
        async def call(*args: Any, **kwargs: Any) -> Done:
            if decorated.is_given(Transaction, args):
                return await function(*args, **kwargs)
            return await self.transact(decorated.bind(args, kwargs))

        return call

    async def position(self, *, at: datetime | None = None, timeout: float | None = None) -> Position:
        """Where all shards are at this moment, or were at a time: to read keys as they are now, later or again and
        again, or to discard what was before. At a time, each shard is taken by itself: a transaction over several that
        was made around then may show in part."""
        request = kv_pb2.RangeRequest(key=SMALLEST_KEY, range_end=END_OF_KEYS, count_only=True, without_count=True)
        ReadOptions(at=at).put_into(request)
        seconds, began = self._seconds(timeout), self._clock.now()
        answer = await self._range(request, seconds)
        if answer.HasField("position") and at is None:
            answer = await self._at_one_moment(request, began + seconds - self._clock.now()) or answer
        if answer.HasField("position"):
            return Position(answer.position)
        return Position.at(answer.read_revision, SMALLEST_KEY, b"")

    async def compact(self, revision: int | Position, *, timeout: float | None = None) -> None:
        """Discard the history before `revision`, which stays readable itself. Raises Compacted if it is discarded
        already, FutureRevision if it does not exist yet. Where there are several shards, it is a position of all keys,
        as `range().position` tells it."""
        await self._over_shards.compact(revision, self._seconds(timeout))

    # -- leases and locks

    def lease(
        self,
        ttl: float = DEFAULT_TTL_S,
        *,
        id: int | None = None,
        near: bytes | str = SMALLEST_KEY,
        on_lost: Lost | None = None,
    ) -> Lease:
        """A lease that lives for `ttl` seconds and is renewed in the background: for `put(..., lease=lease)`.

            async with client.lease(ttl=10) as lease:
                await client.put("workers/7", "here", lease=lease)

        `on_lost` is called with the lease when it could not be renewed in time. `id`: of one that was granted
        elsewhere. `near`: any key that it is for.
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
        """A lock on a name.

            async with client.lock("orders/17") as lock:
                await client.put("orders/17/state", "paid", fence=lock)

        It waits until the lock is free, or for `blocking_timeout` seconds and then raises LockError. While the holder
        lives the lock is renewed; `timeout` seconds after its end (10 by default) the next one has it. With renew=False
        it is lost `timeout` seconds after it was acquired, unless it is extended.

        `on_lost` is called with the lock when it is lost, before another one can have it. `label` tells people who you
        are. The other arguments are those of redis-py's locks; `sleep` has no effect: nobody polls.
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
        """An election: one leader at a time among all who campaign under this name. `value` is what the leader shows to
        others, such as its address. The other arguments are those of `lock`."""
        lock = self.lock(name, timeout, thread_local=False, label=label, on_lost=on_lost)
        return Election(self._leasing, lock, value)

    # -- inside

    def _get(self, key: bytes | str, options: ReadOptions, timeout: float | None) -> Awaitable[Reply]:
        """Not a coroutine of its own: there would be one more for each get."""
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

    async def _at_one_moment(self, request: kv_pb2.RangeRequest, timeout: float) -> kv_pb2.RangeResponse | None:
        """A range of several shards, which only a transaction reads so; None where the cluster has none such yet."""
        command = Command(txn=kv_pb2.TxnRequest(then=[kv_pb2.Operation(range=request)]))
        try:
            reply = await self._caller.call(command.SerializeToString(), request.key, write=False, timeout=timeout)
        except NotUpgraded:
            return None
        return reply.txn.responses[0].range


def _grpc(tls: Tls | None) -> Transport:
    from ostraka.transport.grpc import GrpcTransport  # here, so that a client on another transport does without grpc

    return GrpcTransport(tls=tls)
