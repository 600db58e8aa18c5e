"""The synchronous client, which runs the asyncio client on the calling thread or on a background thread.

    with Client("127.0.0.1:7401") as client:
        client.put("greeting", "hello")
        found = client.get("greeting")

`ostraka.aio.Client` is the only implementation. Its methods appear in this module's client with the same arguments,
types and documentation, and block the calling thread.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterable
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Self, TypeVar, cast, overload

from ostraka import aio
from ostraka._blocking.access import Access
from ostraka._blocking.declarations import sync as declarations
from ostraka._blocking.locks import Election, Lease, Lock, in_a_thread
from ostraka._blocking.loop_thread import Portal
from ostraka._blocking.queue import Queue
from ostraka._blocking.recipes import Barrier, ReadWriteLock, Semaphore
from ostraka._blocking.rows import Rows
from ostraka._blocking.transactions import Transaction, transact
from ostraka._blocking.typed import TypedFactory
from ostraka._blocking.watches import Cache, Subscription, Watch
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka._calls.bulk import Items, delete_windows, item_windows, key_windows, read_window
from ostraka._calls.scan import Scan
from ostraka._calls.tracing import span_of
from ostraka._client.admin import Progress
from ostraka._client.base import BaseClient, core_of
from ostraka._client.core import Core
from ostraka._client.transactional import decorate
from ostraka._codec import Bytes, Duration, Leased, ReadOptions
from ostraka._routing.endpoints import ClientFactories
from ostraka._shared.deprecation import warns_of_positional_end
from ostraka.balancing import Balancing
from ostraka.position import Position
from ostraka.v1 import cluster_pb2
from ostraka.values import Event, KeyValue

if TYPE_CHECKING:
    from ostraka._codec import Fence

Parameters = ParamSpec("Parameters")
Owner = TypeVar("Owner")
Result = TypeVar("Result")
Inner = TypeVar("Inner")
Made = TypeVar("Made")

__all__ = ["Client", "Rows"]


def _iterating(
    method: Callable[Concatenate[aio.Client, Parameters], Scan],
) -> Callable[Concatenate[Client, Parameters], Rows]:
    """Wrap a method of the asyncio client that returns a range scan, so that it returns a blocking iterator instead."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Rows:
        self = self._here()
        return Rows(self._portal, method(self._inner, *args, **kwargs))

    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation="Iterator[KeyValue]")
    return call


def _making(
    method: Callable[Concatenate[aio.Client, Parameters], Inner], kind: Callable[[Portal, Inner], Made]
) -> Callable[Concatenate[Client, Parameters], Made]:
    """Wrap an asyncio client's factory method, such as `lock`, so that it returns the blocking class `kind`."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Made:
        made: Made
        self = self._here()
        if "on_lost" in kwargs:
            kwargs["on_lost"] = in_a_thread(cast(Any, kwargs["on_lost"]), lambda: made)
        made = kind(self._portal, method(self._inner, *args, **kwargs))
        return made

    name = getattr(kind, "__name__", "")
    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=name)
    return call


def _changing(
    method: Callable[Concatenate[aio.Client, Parameters], Coroutine[Any, Any, cluster_pb2.ChangeResponse]],
) -> Callable[Concatenate[Client, Parameters], cluster_pb2.ChangeResponse]:
    """Wrap a method that changes the cluster's nodes, so that its `progress` function runs on the calling thread."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> cluster_pb2.ChangeResponse:
        options: dict[str, Any] = dict(kwargs)
        kwargs["wait"] = False
        self = self._here()
        change = self._portal.run(method(self._inner, *args, **kwargs))
        if options.get("wait", True) and not options.get("dry_run"):
            self.wait_for_change(
                change, **{name: options.get(name) for name in ("progress", "wait_timeout", "timeout")}
            )
        return change

    return call


class Client(declarations.ClientMethods, Wrapper[aio.Client], TypedFactory, ClientFactories):
    """A client of one cluster. One endpoint is enough, because the client discovers the other nodes.

    Every call ends within its `timeout`, even if no node responds. Until then it is retried. A retried write is
    applied at most once, and raises `OutcomeUnknown` if its result is still unknown at the deadline. A failed call
    raises a subclass of `OstrakaError`, and invalid arguments raise `ValueError` or `TypeError`.

    Keys and values can be bytes, bytearray, memoryview, or str that is encoded as UTF-8. Results are always bytes.
    Durations can be a number of seconds or a timedelta.

    Share one client between all threads, because it batches concurrent calls. A call that is interrupted, for example
    by KeyboardInterrupt, is cancelled, but a write may still be applied.

    A client is closed automatically when the interpreter exits, or when neither the client nor any of its locks,
    leases, scans, watches and transactions is in use. It can be used after a fork: the child makes its own connections,
    and holds none of the parent's locks and leases.

    Example:
        with Client("127.0.0.1:7401") as client:
            client.put("greeting", "hello")
            found = client.get("greeting")
    """

    _standby: tuple[Client, Core] | None = None
    """The standby client, and the core from which it was derived. The test kit and a fork replace that core."""

    if not TYPE_CHECKING:

        @functools.wraps(aio.Client.__init__)
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            inner = aio.Client(*args, **kwargs)
            super().__init__(Portal(inner), inner)

    def _here(self) -> Self:
        """Return this client, or its standby client if a finalizer is blocking its event loop."""
        if not self._portal.needs_standby():
            return self
        core = core_of(self._inner)
        if self._standby is None or self._standby[1] is not core:
            standby, inner = Client.__new__(Client), aio.Client.__new__(aio.Client)
            BaseClient.__init__(inner, core.standby())
            Wrapper.__init__(standby, Portal(inner, is_standby=True), inner)
            self._standby = standby, core
        return cast(Self, self._standby[0])

    def __repr__(self) -> str:
        return f"<ostraka.Client of {core_of(self._inner).name}>"

    @property
    def balancer(self) -> Balancing:
        """A view of how this client distributes reads over the nodes. `snapshot()` returns statistics for each node."""
        return self._inner.balancer

    @property
    def access(self) -> Access:
        """The methods that manage users, roles and tokens."""
        here = self._here()
        return Access(here._portal, here._inner.access)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @documented_like(aio.Client.close)
    def close(self) -> None:
        """Release the locks and leases that the client renews, and close its sessions and connections.

        The `on_lost` callback of each such lock and lease is called first. Each step waits for at most 0.5 seconds.
        Calls in flight raise `ClientClosed`, or `OutcomeUnknown` if they are writes that have been sent. Watches
        raise `ClientClosed`, and caches and callbacks stop. Closing a closed client has no effect.
        """
        try:
            self._portal.close()
        finally:
            if self._standby is not None:
                self._standby[0].close()

    @documented_like(aio.Client.get_many)
    def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        revision: int | Position | None = None,
        at: datetime | None = None,
        serializable: bool = False,
        max_staleness: Duration | None = None,
        min_revision: int | Position | None = None,
        timeout: Duration | None = None,
    ) -> list[KeyValue | None]:
        """Read any number of keys, from any shards, in batches.

        By default each key is read linearizably, but not all at the same point in time. For a consistent snapshot,
        pass the result of `position` as `revision`.

        Args:
            keys: The keys, which may repeat.
            revision, at, serializable, max_staleness, min_revision: These apply to each key, as in `get`.
            timeout: The time limit in seconds for each batch. The default is the client's timeout.

        Returns:
            One result for each key, in the order of `keys`. It is None if the key does not exist.

        Raises:
            OstrakaError: A read failed, as in `get`.

        Example:
            ada, grace = client.get_many(["users/ada", "users/grace"])
        """
        self = self._here()
        with span_of("get_many"):
            get = self._inner._bulk_get(ReadOptions(revision, at, serializable, max_staleness, min_revision), timeout)
            return [found for window in key_windows(keys) for found in self._portal.run(read_window(get, window))]

    @documented_like(aio.Client.put_many)
    def put_many(
        self,
        items: Items,
        *,
        ttl: Duration | None = None,
        lease: Leased | int | None = None,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Set any number of keys, in any shards, in batches. The call is not atomic; use `txn` if it must be.

        Each key is a separate put, and the puts of different keys are applied in any order. If a key repeats, its last
        value wins. `items` is consumed while the call runs, so it can be a generator that exceeds the memory.

        Args:
            items: A mapping from keys to values, or an iterable of (key, value) pairs.
            ttl, lease, fence: These apply to each key, as in `put`.
            timeout: The time limit in seconds for each batch. The default is the client's timeout.

        Raises:
            OutcomeUnknown: Some keys were or may have been written, and others may not. Repeating the call writes all.
            Retryable, Permanent: A put failed as in `put`, and no key was written.

        Example:
            client.put_many({"users/ada": "1815", "users/grace": "1906"})
        """
        self = self._here()
        with span_of("put_many"), self._inner._bulk_put(ttl, lease, fence, timeout) as bulk:
            for window in item_windows(items, is_fenced=fence is not None):
                self._portal.run(bulk.write(window))

    @documented_like(aio.Client.delete_many)
    def delete_many(
        self, keys: Iterable[Bytes], *, fence: Fence | Iterable[Fence] | None = None, timeout: Duration | None = None
    ) -> int:
        """Delete any number of keys, in any shards, in batches. The call is not atomic; use `txn` if it must be.

        Each key is a separate delete. `keys` is consumed while the call runs, so it can be a generator. Available since
        0.5, with a cluster of any release.

        Args:
            keys: The keys, which may repeat.
            fence: This applies to each key, as in `delete`.
            timeout: The time limit in seconds for each batch. The default is the client's timeout.

        Returns:
            The number of keys that existed.

        Raises:
            OutcomeUnknown: Some keys were or may have been deleted, and others may not. It is safe to repeat the call.
            Retryable, Permanent: A delete failed as in `delete`, and no key was deleted.

        Example:
            client.delete_many(["users/ada", "users/grace"])
        """
        self = self._here()
        with span_of("delete_many"), self._inner._bulk_delete(fence, timeout) as bulk:
            for window in delete_windows(keys, is_fenced=fence is not None):
                self._portal.run(bulk.write(window))
        return bulk.changed

    @documented_like(aio.Client.transact)
    def transact(
        self,
        function: Callable[[Transaction], Result],
        *,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: Duration | None = None,
    ) -> Result:
        """Run `function(tx)` in a transaction, and retry it until it commits without a conflict.

        The function can run several times, so it should have no side effects other than calls on `tx`. After a
        conflict, it waits in a queue for its keys, so it rarely runs more than twice.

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
        self = self._here()
        with span_of("transact", is_parent=True):
            return transact(self._portal, self._inner._attempts(fence, timeout), function)

    @overload
    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Result]
    ) -> Callable[Parameters, Result]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Owner, Transaction, Parameters], Result]
    ) -> Callable[Concatenate[Owner, Parameters], Result]: ...

    @documented_like(aio.Client.transactional)
    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Result] | Callable[..., Result]
    ) -> Callable[Parameters, Result]:
        """Decorate a function or method so that each call runs it with `transact`.

        The transaction is passed as the first argument, or after `self` or `cls`. A caller that is already in a
        transaction passes it explicitly, and the function then runs as a part of that transaction.

        Raises:
            TypeError: The function is a generator.
        """
        return decorate(function, Transaction, self.transact)

    @documented_like(aio.Client.wait_for_change)
    def wait_for_change(
        self,
        change: cluster_pb2.ChangeResponse,
        *,
        progress: Progress | None = None,
        wait_timeout: Duration | None = None,
        timeout: Duration | None = None,
    ) -> cluster_pb2.NodesResponse:
        """Wait until a change is complete: its moves are done and its old nodes are removed.

        Args:
            change: The result of a method that was called with `wait=False`, but not of a dry run.
            progress: A function that receives the result of `nodes` several times per second, including the last one.
            wait_timeout: The time limit of the wait in seconds. By default, there is none.
            timeout: The time limit in seconds of each request. The default is the client's.

        Returns:
            The state of the nodes after the change.

        Raises:
            ChangeIncomplete: `wait_timeout` has passed, no node has responded within `timeout`, or another request has
                reversed the change.
        """
        self = self._here()
        waiter = self._inner._waiter(change, wait_timeout, timeout)
        while True:
            report = self._portal.run(waiter.poll())
            if progress is not None:
                progress(report)
            if waiter.is_complete:
                return report

    @documented_like(aio.Client.on_change)
    def on_change(
        self,
        key: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        after: int | Position | None = None,
        initial: bool = False,
        prev_kv: bool = False,
        only: Literal["put", "delete"] | None = None,
        on_error: Callable[[Exception], object] | None = None,
        start_in_background: bool = False,
        timeout: Duration | None = None,
    ) -> Callable[[Callable[[Event], object]], Subscription]:
        """Decorate a function so that it is called in the background with each event of a watch.

        The calls are made one at a time and in order. An exception in the function is logged, and the watch continues.
        The other arguments and the exceptions are those of `watch`.

        Args:
            on_error: Called with the error if the watch cannot continue, such as `Compacted`. The error is also logged.
            start_in_background: If true, do not wait for the cluster, and keep trying to start during an outage instead
                of reporting a `Retryable` error. Also pass `initial` or `after`, or the changes before the start are
                missed. `Subscription.started` waits for the start.

        Returns:
            A decorator. It starts the watch, and replaces the function with a `Subscription` that can stop it.

        Example:
            @client.on_change(prefix="flags/")
            def log_change(event):
                print(event.kind, event.key)
        """
        self = self._here()
        watch = functools.partial(
            self._inner.watch, key, end, prefix=prefix, after=after, initial=initial, prev_kv=prev_kv, only=only
        )
        watch(timeout=timeout)  # This validates the arguments now, and sends nothing.
        return lambda function: Subscription(
            Watch(self._portal, watch(timeout=timeout), starts=not start_in_background), function, on_error
        )

    if not TYPE_CHECKING:
        get = blocking_method(aio.Client.get, is_short=True)
        read = blocking_method(aio.Client.read, is_short=True)
        put = blocking_method(aio.Client.put, is_short=True)
        delete = warns_of_positional_end(blocking_method(aio.Client.delete, is_short=True))
        increment = blocking_method(aio.Client.increment, is_short=True)
        expire = blocking_method(aio.Client.expire, is_short=True)
        ttl = blocking_method(aio.Client.ttl, is_short=True)
        range = _iterating(aio.Client.range)
        count = blocking_method(aio.Client.count, is_short=True)
        txn = blocking_method(aio.Client.txn, is_short=True)
        position = blocking_method(aio.Client.position, is_short=True)
        ping = blocking_method(aio.Client.ping, is_short=True)
        compact = blocking_method(aio.Client.compact)
        watch = _making(aio.Client.watch, Watch)
        cache = _making(aio.Client.cache, Cache)
        transaction = _making(aio.Client.transaction, Transaction)
        lease = _making(aio.Client.lease, Lease)
        lock = _making(aio.Client.lock, Lock)
        election = _making(aio.Client.election, Election)
        semaphore = _making(aio.Client.semaphore, Semaphore)
        rwlock = _making(aio.Client.rwlock, ReadWriteLock)
        barrier = _making(aio.Client.barrier, Barrier)
        queue = _making(aio.Client.queue, Queue)
        locks = blocking_method(aio.Client.locks)
        raise_token_floor = blocking_method(aio.Client.raise_token_floor)
        leases = blocking_method(aio.Client.leases)
        status = blocking_method(aio.Client.status)
        members = blocking_method(aio.Client.members)
        shards = blocking_method(aio.Client.shards)
        transfer_leader = blocking_method(aio.Client.transfer_leader)
        split = blocking_method(aio.Client.split)
        enable_etcd = blocking_method(aio.Client.enable_etcd)
        etcd_status = blocking_method(aio.Client.etcd_status)
        set_quota = blocking_method(aio.Client.set_quota)
        remove_quota = blocking_method(aio.Client.remove_quota)
        quotas = blocking_method(aio.Client.quotas)
        init_cluster = blocking_method(aio.Client.init_cluster)
        finish_upgrade = blocking_method(aio.Client.finish_upgrade)
        nodes = blocking_method(aio.Client.nodes)
        events = blocking_method(aio.Client.events)
        add_node = _changing(aio.Client.add_node)
        replace_node = _changing(aio.Client.replace_node)
        remove_nodes = _changing(aio.Client.remove_nodes)
        drain_node = _changing(aio.Client.drain_node)
        undrain_node = blocking_method(aio.Client.undrain_node)
        move_replica = _changing(aio.Client.move_replica)
        configure_placement = _changing(aio.Client.configure_placement)
