"""Lets a blocking call make its first attempt on the calling thread, over a connection that the event loop has lent.

The thread runs the same coroutine as the event loop would. At the point where that coroutine sends a request, it either
gets the reply without suspending, or suspends once and continues as a task of the loop.

1. Only a successful reply that confirms the client's routing completes a call directly. Everything else is left unread
   for the loop, which adopts the attempt as if it had sent it. Only the loop retries, fails over and hedges.
2. A signal handler can raise an exception between any two instructions of the thread. The thread therefore changes only
   statistics and what it has borrowed: a connection, and a session. It records each of them before it takes it, and
   `DirectCall.finish` disposes of them on the loop.
"""

import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final

from google.protobuf.message import DecodeError

from ostraka._core.routing.router import Router
from ostraka._transport.connection import Connection, ConnectionPool, Pending
from ostraka._transport.loan import Loan
from ostraka._util.clock import next_turn
from ostraka.v1.exchange_pb2 import ExchangeResponse, Reply

HAND_OVER_AFTER_S: Final = 0.1
"""The time after which the loop takes over a call that has no reply. It is shorter than the timers of failover."""

type Sent = tuple[Connection, Pending, float]
"""A request for whose reply the event loop waits, with its connection and the time at which it was sent.

It is a plain tuple, because every request creates one.
"""


def address_of(sent: Sent) -> str:
    """Return the address of the node to which a request was sent."""
    connection, _, _ = sent
    return connection.address


class DirectCalls:
    """The calls of one client that are running on their own threads."""

    def __init__(self, router: Router, connections: ConnectionPool) -> None:
        self.router = router
        self.connections = connections
        self.has_loans = False
        """Whether a direct call is likely to find a connection."""
        self._running: dict[int, DirectCall] = {}  # The keys are thread ids.

    def current(self) -> DirectCall | None:
        """Return the call that is running on this thread, or None on the event loop."""
        return self._running.get(threading.get_ident()) if self._running else None

    def step(self, call: DirectCall, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine on this thread. Raises StopIteration with its result, or returns if the loop must continue.

        The coroutine must not change shared state, and must await nothing but the requests of `Batcher`,
        `Writer.write`, `ClusterCaller.call` and `ClusterCaller.read`.
        """
        thread = threading.get_ident()
        try:
            self._running[thread] = call
            coroutine.send(None)
        finally:
            self._running.pop(thread, None)


class DirectCall:
    """Tracks the connection, session and attempt of one call on its own thread."""

    __slots__ = ("_attempt", "_calls", "_loan", "is_on_loop", "undo")

    def __init__(self, calls: DirectCalls) -> None:
        self._calls = calls
        self._loan: Loan | None = None
        self._attempt: tuple[Connection, int, bytes, float, float] | None = None
        """The request that may have been sent: its connection, call id, command, start time and deadline."""
        self.is_on_loop = False  # Whether the event loop has taken over the call's coroutine from the calling thread.
        self.undo: Callable[[], None] | None = None
        """Abandons the write that the call has begun, unless it has returned its session."""

    @property
    def may_have_written(self) -> bool:
        """Whether the call has sent a write whose outcome is unknown."""
        return self.undo is not None and self._attempt is not None

    def exchange(
        self, address: str, command: bytes, key: bytes, began: float, timeout: float, *, to_leader: bool
    ) -> Reply | None:
        """Send a command if the node's connection is free, and return its reply. After None, await `hand_over`."""
        router = self._calls.router
        connection = self._calls.connections.existing(address)
        if connection is None:
            return None
        loan = connection.loan
        if loan is None or not router.is_up_to_date:  # Only the event loop refreshes the layout and probes nodes.
            return None

        # The loan and the attempt are recorded before their use, so that `finish` finds them after an interruption.
        self._loan = loan
        if not loan.borrow(self) or not loan.is_quiet():
            return None
        elsewhere = not to_leader or router.nodes.has_alternative(address)
        encoded = connection.encode(command, timeout, elsewhere=elsewhere)
        if encoded is None:
            return None
        call_id, request = encoded
        self._attempt = connection, call_id, command, began, began + timeout

        response = loan.exchange(request, began + min(timeout, HAND_OVER_AFTER_S))
        if response is None:
            return None
        try:
            frame = ExchangeResponse.FromString(response)
        except DecodeError:
            return None

        # Anything but a plain success changes the client's state, so it stays in the inbox for the event loop.
        replies = frame.replies
        if len(replies) != 1 or frame.retire:
            return None
        reply = replies[0]
        result = reply.WhichOneof("result")
        if reply.id != call_id or result is None or result == "error":
            return None

        # The same applies to a reply that reveals a split, a new leader or a moved replica.
        header = getattr(reply, result).header
        if header.shard != router.shard_of(key):
            return None
        is_forwarded = router.address_of(header.node) != address
        if is_forwarded and (to_leader or router.suggests_move(key, header.node, address, began)):
            return None

        if header.time and header.time > router.seen.highest:
            router.seen.highest = header.time
        connection.record(frame)
        loan.give_back()
        self._loan = self._attempt = None
        router.budget.earn()
        return reply

    async def hand_over(self) -> Sent | None:
        """Continue on the event loop. Return the attempt that `exchange` has sent, if there is one."""
        await next_turn()  # This suspension ends `DirectCalls.step`. The event loop runs the rest of the coroutine.
        sent = None
        if self._attempt is not None:
            connection, call_id, command, began, deadline = self._attempt
            sent = connection, connection.adopt(call_id, command, deadline), began
        self._settle(was_interrupted=False)
        return sent

    def finish(self) -> None:
        """Dispose of what the call has not returned. Call this on the event loop, once its coroutine has ended."""
        # An interrupted call drops its connection, because bytes may have been lost. It returns its session through
        # `undo`, because interruptions must not use up the nodes' sessions.
        self._settle(was_interrupted=True)
        undo, self.undo = self.undo, None
        if undo is not None:
            undo()

    def _settle(self, *, was_interrupted: bool) -> None:
        loan = self._loan
        self._loan = None
        self._attempt = None
        if loan is not None:
            loan.settle(self, was_interrupted=was_interrupted)
