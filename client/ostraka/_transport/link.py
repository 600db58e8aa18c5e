"""Runs one HTTP/2 connection on the event loop, and checks with pings that its node is alive.

The link measures the *silence*, the time without a sign of life from the node. A silence ends when bytes arrive. It
also ends when a full socket accepts more data, because a ping would have to wait behind that data. It continues when a
call times out and when the connection is lent, so a dead connection is dropped even if every call on it has a short
timeout.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Final, cast

from ostraka._transport import TransportError
from ostraka._transport.http2 import READ_BYTES, Http2, Rpc, describe
from ostraka._transport.loan import Loan
from ostraka._util.clock import Clock, Timer
from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Error

KEEPALIVE_INTERVAL_S: Final = 2
"""The silence after which a node with running calls is pinged. Nodes reject more than one ping per second."""
KEEPALIVE_TIMEOUT_S: Final = 5
"""The further silence after which the connection is dropped. On a slow link, the response is queued behind data."""
TICK_S: Final = 1.0
"""Silence is counted in ticks of a timer, so that a pause of this process does not look like a silent node."""


class Link(asyncio.BufferedProtocol):
    """The asyncio protocol of one connection to a node. It closes itself after its last call if it is draining.

    From `lend` until `resume`, threads own the socket and the `Http2` object (`loan.py`). To get them back, `start` and
    `send` *recall* the loan and wait for its end. `cancel` and `close` cannot wait, so they *revoke* it.
    """

    def __init__(self, sock: socket.socket, http2: Http2, clock: Clock, peer: str = "") -> None:
        self.peer: Final = peer
        """The IP address to which the socket is connected."""
        self._socket = sock
        self._http2 = http2
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._waiters: list[asyncio.Future[None]] = []
        self._is_congested = False
        """Whether asyncio has paused writing, because its buffer is full."""
        self._loan: Loan | None = None
        self._lent_rpc: Rpc | None = None
        """The call that threads may use during `_loan`."""
        self._failure: Exception | None = None
        """Why the connection has ended. Unlike `Http2.failure`, the event loop may set it during a loan."""
        self._reads_at_check = 0
        """The value of `Http2.reads` at the latest check for a sign of life."""
        self._reads_at_start = 0
        """The value of `Http2.reads` when the latest call started."""
        self._unsent_bytes = 0
        """The size that the write buffer would have if the socket had accepted nothing since the last tick.

        It stays 0 if the buffer was empty at that tick.
        """
        self._silent_s = 0.0
        self._has_pinged = False
        """Whether a ping has been sent since bytes last arrived."""
        self._timer: Timer | None = None
        self.closed: Final[asyncio.Future[None]] = self._loop.create_future()
        """Completes when the event loop no longer uses the socket."""

    @property
    def was_useless(self) -> bool:
        """Whether the connection has ended before a node responded to any call."""
        return self._failure is not None and not self._http2.has_reached_node

    @property
    def last_status(self) -> Error | None:
        """The last status with which the server has ended a call, or None."""
        return self._http2.last_status

    @property
    def has_received(self) -> bool:
        """Whether the server has sent any bytes."""
        return self._http2.reads > 0

    def partial_bytes(self, address: str) -> int:
        """Return the size of the incomplete messages if this is a connection to `address`, and otherwise 0."""
        if self._http2.authority != address or self._loan is not None:
            return 0
        return sum(len(rpc.partial) for rpc in self._http2.rpcs.values())

    # -- calls

    async def handshake(self) -> Exception | None:
        """Wait until calls can start. Return the cause if the connection has failed instead."""
        while not self._http2.is_ready and self._failure is None:
            await self._changed()
        return self._failure

    async def start(self, method: str, timeout: float | None = None, token: str | None = None) -> Rpc | None:
        """Start a call, or return None if this connection accepts no more calls."""
        await self._reclaim()
        if self._failure is not None or not self._http2.takes_rpcs:
            self.drain()
            return None
        if self._timer is None:
            self._silent_s = 0.0
            self._timer = self._clock.call_at(self._clock.now() + TICK_S, self._tick)
        self._reads_at_start = self._http2.reads
        rpc = self._http2.start(method, timeout, token)
        self._flush()
        return rpc

    async def send(self, rpc: Rpc, message: bytes, *, is_last: bool = False) -> None:
        """Send a message unless the call has ended, and wait until there is capacity for the next one."""
        if self._loan is not None:
            await self._reclaim()
        if rpc.status is None and self._failure is None:
            self._http2.send(rpc, message, is_last=is_last)
            self._flush()
        while (rpc.unsent or self._is_congested) and self.status_of(rpc) is None:
            await self._changed()

    async def receive(self, rpc: Rpc) -> bytes:
        """Return the next message of a call. Raises TransportError with the call's status once it has ended."""
        while rpc is self._lent_rpc or not rpc.inbox:  # The messages of a lent call belong to the borrowing thread.
            status = self.status_of(rpc)
            if status is not None:
                raise TransportError(status)
            await self._changed()
        message = self._http2.take(rpc)
        if not rpc.unacknowledged:  # The window has just been replenished.
            self._flush()
        return message

    def status_of(self, rpc: Rpc) -> Error | None:
        """Return how a call has ended, or None while it runs."""
        if rpc is not self._lent_rpc:
            return rpc.status
        return None if self._failure is None else to_wire(Status.UNAVAILABLE, describe(self._failure))

    def cancel(self, rpc: Rpc) -> None:
        """End a call immediately. This has no effect if it has ended, or if it is discarded with its loop."""
        if rpc.status is None and self._loop.is_running():
            if self._loan is not None:
                self._loan.revoke()
            if self._failure is None:
                self._http2.end(rpc, to_wire(Status.CANCELLED, "the call was cancelled"))
                self._flush()
                self._wake()

    def lend(self, rpc: Rpc) -> Loan | None:
        """Lend the connection to threads, if `rpc` is its only call and nothing is being sent or received."""
        transport = self._transport
        http2 = self._http2
        if self._loan is not None or self._failure is not None or transport is None or http2.rpcs != {rpc.id: rpc}:
            return None

        # A silent node must be pinged, which the event loop cannot do during a loan.
        self._check_for_life()
        if rpc.inbox or rpc.unsent or transport.get_write_buffer_size() or self._silent_s >= KEEPALIVE_INTERVAL_S:
            return None

        transport.pause_reading()
        self._loan = Loan(self, self._socket, http2, rpc, self._clock)
        self._lent_rpc = rpc
        return self._loan

    def drain(self) -> None:
        """Start no further calls, and close the connection when the running ones have ended."""
        self._http2.is_draining = True
        if self._loan is None:
            self._flush()

    def close(self, cause: Exception) -> None:
        """Drop the connection, and end its calls with `cause`."""
        if self._loan is not None:
            self._loan.revoke()
        if self._failure is None:
            self._http2.fail(cause)
            self._flush()

    def abandon(self) -> None:
        """Close the socket after the event loop has been closed."""
        self._socket.close()
        with suppress(AttributeError):  # uvloop has closed its transports itself.
            self._transport._sock = None  # type: ignore[union-attr]  # Its finalizer would warn of an open socket.

    # -- the end of a loan

    def resume(self, unsent: bytes) -> None:
        """Take the connection back, and write `unsent` first (`Lender`)."""
        assert self._transport is not None
        self._loan = None
        self._lent_rpc = None
        if self._http2.failure is None and not self._transport.is_closing():
            self._transport.write(unsent)
            self._transport.resume_reading()
        self._flush()
        self._wake()

    def break_off(self, cause: Exception) -> None:
        """Drop the connection without touching its protocol state (`Lender`)."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._fail(cause)

    async def _reclaim(self) -> None:
        """Recall the loan, if there is one, and wait until it has ended."""
        while self._loan is not None and self._failure is None:
            self._loan.recall()
            if self._loan is not None:
                await self._changed()

    # -- the protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it.
        self._flush()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._http2.receive(self._buffer[:nbytes])
        self._flush()
        self._wake()

    def eof_received(self) -> None:
        self._http2.receive(b"")
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(exc or EOFError("the node closed the connection"))
        self._transport = None
        if not self.closed.done():
            self.closed.set_result(None)

    def pause_writing(self) -> None:
        self._is_congested = True

    def resume_writing(self) -> None:
        self._is_congested = False
        self._wake()

    # -- internals

    def _flush(self) -> None:
        """Write the pending bytes, and close the connection if it has failed or is of no further use."""
        http2 = self._http2
        transport = self._transport
        if self._failure is not None or transport is None:
            return
        data = http2.data_to_send()
        if data and not transport.is_closing():
            transport.write(data)
            if self._unsent_bytes:
                self._unsent_bytes += len(data)

        if http2.is_draining and not http2.rpcs:
            http2.fail(EOFError("the node closed the connection"))
        if http2.failure is not None:
            self._fail(http2.failure)

    def _fail(self, cause: Exception) -> None:
        """Close the socket, unless a thread may be using it, because its descriptor could be reused meanwhile.

        In that case, the loan calls `break_off` again when the thread has left.
        """
        self._failure = cause
        if self._timer is not None:
            self._timer.cancel()
        is_borrowed = self._loan is not None and self._loan.is_borrowed
        if self._transport is not None and not is_borrowed:
            self._transport.abort()
        self._wake()

    def _check_for_life(self) -> None:
        """End the silence if bytes have arrived, either on the event loop or on a thread."""
        reads = self._http2.reads
        if reads != self._reads_at_check:
            self._reads_at_check = reads
            self._silent_s = 0.0
            self._has_pinged = False

    def _check_upload(self) -> None:
        """End the silence if data that was waiting for the socket at the last tick has been sent."""
        unsent_bytes = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if unsent_bytes < self._unsent_bytes:
            self._silent_s = 0.0
        self._unsent_bytes = unsent_bytes

    def _tick(self) -> None:
        """Count one tick of silence, and ping or drop a silent node. The ticks stop on an idle, healthy connection."""
        self._check_for_life()
        self._check_upload()

        # The checks continue after an unanswered call has timed out, so that a dead connection is still dropped.
        is_idle = self._loan is None and not self._http2.rpcs
        has_responded = self._http2.reads != self._reads_at_start
        if is_idle and has_responded:
            self._timer = None
            return

        self._silent_s += TICK_S
        if self._silent_s >= KEEPALIVE_INTERVAL_S + KEEPALIVE_TIMEOUT_S:
            self.close(TimeoutError("the node has not responded to a keepalive ping"))
            return

        # During a loan, the event loop must not write. The loan ends soon, and a later tick sends the ping.
        if self._silent_s >= KEEPALIVE_INTERVAL_S and not self._has_pinged and self._loan is None:
            self._has_pinged = True
            self._http2.ping()
            self._flush()
        if self._failure is None:
            self._timer = self._clock.call_at(self._clock.now() + TICK_S, self._tick)

    def _changed(self) -> asyncio.Future[None]:
        """Return a future that completes when the state of any call may have changed."""
        waiter = self._loop.create_future()
        self._waiters.append(waiter)
        return waiter

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
