"""The synchronous client: the asyncio client, run by a thread in the background.

    with Client("127.0.0.1:7401") as client:
        client.put("greeting", "hello")
        found = client.get("greeting")

There is one implementation, `ostraka.aio.Client`. Its methods appear here with the same arguments, types and
docstrings, and block the calling thread.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar, cast, overload

from ostraka import aio
from ostraka._endpoints import Named
from ostraka._loop_thread import Portal
from ostraka._scan import Scan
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
    """The constructor takes what `make` takes."""

    def decorated(init: Callable[..., None]) -> Callable[Concatenate[Client, Parameters], None]:
        return functools.wraps(aio.Client.__init__)(init)

    return decorated


def _waiting(
    method: Callable[Concatenate[aio.Client, Parameters], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Client, Parameters], Result]:
    """The method of the asyncio client, waited for in the calling thread."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        return self._portal.run(method(self._client, *args, **kwargs))

    return call


class Rows(Iterator[KeyValue]):
    """The keys that `range` returns. You may stop at any point: nodes keep nothing for a scan."""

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
        """Give no more."""
        self._is_closed, self._page = True, iter(())

    @property
    def revision(self) -> int:
        """As `ostraka.aio.Scan.revision`."""
        return self._scan.revision

    @property
    def position(self) -> Position | None:
        """As `ostraka.aio.Scan.position`."""
        return self._scan.position


def _iterating(
    method: Callable[Concatenate[aio.Client, Parameters], Scan],
) -> Callable[Concatenate[Client, Parameters], Rows]:
    """The method of the asyncio client that gives a scan, as an iterator whose pages are waited for."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Client, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Rows:
        return Rows(self._portal, method(self._client, *args, **kwargs))

    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation="Iterator[KeyValue]")
    return call


def _making(
    method: Callable[Concatenate[aio.Client, Parameters], Inner], kind: Callable[[Portal, Inner], Made]
) -> Callable[Concatenate[Client, Parameters], Made]:
    """The method of the asyncio client that gives an object, whose twin for threads it gives here."""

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
    """A client of one cluster. One endpoint is enough: the other nodes are learned from it.

    Every call ends within `timeout` seconds (its own, or the client's), also when no node answers. It raises
    OstrakaError, or ValueError and TypeError for invalid arguments. Calls are retried until their deadline. So are
    writes, which still take effect at most once; one without a definite answer by then raises OutcomeUnknown.

    Keys and values may be bytes or str (UTF-8); what comes back is bytes.

    Share one client between all threads: it batches concurrent calls. An interrupted call (KeyboardInterrupt) is
    cancelled; a write may have taken effect all the same. A client that is not closed closes itself when it is garbage
    collected or the interpreter exits. In a process forked after the first call, calls raise ClientClosed: fork before
    it, or use spawn or forkserver.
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
        """Give back leases and locks, close the client's sessions, in at most half a second each, and all connections.
        Calls in flight raise ClientClosed, or OutcomeUnknown for a write that was sent."""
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
