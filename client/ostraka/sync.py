"""The synchronous client, which runs the asyncio client in a background thread.

    with Client("127.0.0.1:7401") as client:
        client.put("greeting", "hello")
        found = client.get("greeting")

`ostraka.aio.Client` is the only implementation. Its methods appear here with the same arguments, types and
documentation, and block the calling thread.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar, cast, overload

from ostraka import aio
from ostraka._calls.scan import Scan
from ostraka._loop_thread import Portal
from ostraka._routing.endpoints import Named
from ostraka._transactional import Decorated
from ostraka.balancing import Balancing
from ostraka.position import Position
from ostraka.sync_locks import Election, Lease, Lock, documented_like, in_a_thread
from ostraka.sync_transactions import Transaction, transact
from ostraka.values import KeyValue

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ostraka._codec import Fence

Parameters = ParamSpec("Parameters")
Owner = TypeVar("Owner")
Result = TypeVar("Result")
Inner = TypeVar("Inner")
Made = TypeVar("Made")

__all__ = ["Client"]


def _made_like(
    make: Callable[Parameters, aio.Client],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Client, Parameters], None]]:
    """Give the constructor the signature and the docstring of `make`."""

    def decorated(init: Callable[..., None]) -> Callable[Concatenate[Client, Parameters], None]:
        return functools.wraps(aio.Client.__init__)(init)

    return decorated


def _waiting(
    method: Callable[Concatenate[aio.Client, Parameters], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Client, Parameters], Result]:
    """Return a blocking version of a method of the asyncio client."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        return self._portal.run(method(self._client, *args, **kwargs))

    return call


class Rows(Iterator[KeyValue]):
    """An iterator over the keys that `Client.range` returns. It raises the exceptions that are listed there.

    You can stop iterating at any time, because the nodes keep no state for a scan.
    """

    def __init__(self, portal: Portal, scan: Scan) -> None:
        self._portal = portal
        self._scan = scan
        self._page: Iterator[KeyValue] = iter(())
        self._is_closed = False

    def __next__(self) -> KeyValue:
        while (row := next(self._page, None)) is None:
            if self._is_closed or self._scan.ended:
                raise StopIteration
            self._page = iter(self._portal.run(self._scan.page()))
        return row

    def close(self) -> None:
        """End the iteration. Calling this method is optional."""
        self._is_closed, self._page = True, iter(())

    @property
    def revision(self) -> int:
        """The revision that all pages show, or the highest one if there are several shards. It is 0 at first."""
        return self._scan.revision

    @property
    def position(self) -> Position | None:
        """The revision of each shard, for reading the same state again. It is None before the first page."""
        return self._scan.position


def _iterating(
    method: Callable[Concatenate[aio.Client, Parameters], Scan],
) -> Callable[Concatenate[Client, Parameters], Rows]:
    """Return a version of a method that produces a scan, whose result is a blocking iterator."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Rows:
        return Rows(self._portal, method(self._client, *args, **kwargs))

    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation="Iterator[KeyValue]")
    return call


def _making(
    method: Callable[Concatenate[aio.Client, Parameters], Inner], kind: Callable[[Portal, Inner], Made]
) -> Callable[Concatenate[Client, Parameters], Made]:
    """Return a version of a factory method of the asyncio client, whose result is wrapped in `kind`."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Made:
        made: Made
        if "on_lost" in kwargs:
            kwargs["on_lost"] = in_a_thread(cast(Any, kwargs["on_lost"]), lambda: made)
        made = kind(self._portal, method(self._client, *args, **kwargs))
        return made

    name = getattr(kind, "__name__", "")
    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=name)
    return call


class Client(Named):
    """A client of one cluster. One endpoint is enough, because the client discovers the other nodes.

    Every call ends within its `timeout`, even if no node responds. Until then it is retried. A retried write is
    applied at most once, and raises `OutcomeUnknown` if its result is still unknown at the deadline. A failed call
    raises a subclass of `OstrakaError`, and invalid arguments raise `ValueError` or `TypeError`.

    Keys and values can be bytes, or str that is encoded as UTF-8. Results are always bytes.

    Share one client between all threads, because it batches concurrent calls. A call that is interrupted, for example
    by KeyboardInterrupt, is cancelled, but a write may still be applied.

    A client is closed automatically when the interpreter exits, or when neither the client nor any of its locks,
    leases, scans and transactions is in use. In a process that was forked after the first call, calls raise
    `ClientClosed`: fork before the first call, or use the `spawn` or `forkserver` start method.

    Example:
        with Client("127.0.0.1:7401") as client:
            client.put("greeting", "hello")
            found = client.get("greeting")
    """

    @_made_like(aio.Client)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._client = aio.Client(*args, **kwargs)
        self._portal = Portal(self._client.close)

    def __repr__(self) -> str:
        return f"<ostraka.Client of {self._client._name}>"

    @property
    def balancer(self) -> Balancing:
        """A view of how reads are distributed. Its `snapshot()` method returns statistics for each node."""
        return self._client.balancer

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Release the locks and leases that the client renews, and close its sessions and connections.

        The `on_lost` callback of each such lock and lease is called first. Each step waits for at most 0.5 seconds.
        Calls in flight raise `ClientClosed`, or `OutcomeUnknown` if they are writes that have been sent. Closing a
        closed client has no effect.
        """
        self._portal.close()

    def transact(
        self,
        function: Callable[[Transaction], Result],
        *,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: float | None = None,
    ) -> Result:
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
        client = self._client
        return transact(self._portal, client._repeating, function, fence, client._seconds(timeout))

    @overload
    def transactional(
        self, function: Callable[Concatenate[Transaction, Parameters], Result]
    ) -> Callable[Parameters, Result]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Owner, Transaction, Parameters], Result]
    ) -> Callable[Concatenate[Owner, Parameters], Result]: ...

    def transactional(  # type: ignore[misc]
        self, function: Callable[Concatenate[Transaction, Parameters], Result]
    ) -> Callable[Parameters, Result]:
        """Decorate a function or method so that each call runs it with `transact`.

        The transaction is passed as the first argument, or after `self` or `cls`. A caller that is already in a
        transaction passes it explicitly, and the function then runs as a part of that transaction.

        Raises:
            TypeError: The function is a generator.
        """
        decorated = Decorated(function)

        @decorated.wraps
        def call(*args: Any, **kwargs: Any) -> Result:
            if decorated.is_given(Transaction, args):
                return function(*args, **kwargs)
            return self.transact(decorated.bind(args, kwargs))

        return call

    get = _waiting(aio.Client.get)
    read = _waiting(aio.Client.read)
    put = _waiting(aio.Client.put)
    delete = _waiting(aio.Client.delete)
    range = _iterating(aio.Client.range)
    count = _waiting(aio.Client.count)
    txn = _waiting(aio.Client.txn)
    position = _waiting(aio.Client.position)
    compact = _waiting(aio.Client.compact)
    transaction = _making(aio.Client.transaction, Transaction)
    lease = _making(aio.Client.lease, Lease)
    lock = _making(aio.Client.lock, Lock)
    election = _making(aio.Client.election, Election)
    locks = _waiting(aio.Client.locks)
    raise_token_floor = _waiting(aio.Client.raise_token_floor)
    leases = _waiting(aio.Client.leases)
    status = _waiting(aio.Client.status)
    members = _waiting(aio.Client.members)
    shards = _waiting(aio.Client.shards)
    transfer_leader = _waiting(aio.Client.transfer_leader)
    split = _waiting(aio.Client.split)
    finish_upgrade = _waiting(aio.Client.finish_upgrade)
