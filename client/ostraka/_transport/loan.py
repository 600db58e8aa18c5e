"""Lends an idle connection to threads, so that a blocking call can do its own I/O.

1. While a loan lasts, the event loop does not touch the connection's socket or protocol state.
2. One thread at a time borrows it. An exception from a signal handler cannot leave borrowing or returning half done.
3. The loop recalls the loan when it needs the connection, or when no thread has used it for `IDLE_S`. A thread that is
   waiting for a response notices that within `SLICE_S`, and lets the loop finish its call.
4. The state of the connection is unknown if its borrower was interrupted, or has not responded to a recall within
   `RECALL_S`. The loop then drops the connection, like any other that has broken.
"""

import asyncio
import select
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, runtime_checkable

from ostraka._transport.http2 import READ_BYTES, Http2, Rpc
from ostraka._util.clock import Clock
from ostraka._util.exclusive import Exclusive

IDLE_S: Final = 0.25
"""The interval at which unused loans are ended. Nothing responds to the node's pings during such a loan."""
SLICE_S: Final = 0.005
"""The interval at which a borrower that waits for a response checks for a recall."""
RECALL_S: Final = 0.25
"""The time that a borrower has to return the connection after a recall.

A borrower that takes longer is probably running a signal handler, which may itself be calling the client.
"""


class Lender(Protocol):
    """The event loop's side of a connection that is lent."""

    def resume(self, unsent: bytes) -> None:
        """Take over the connection, and write `unsent` before anything else."""

    def break_off(self, cause: Exception) -> None:
        """End the connection and its calls without touching its protocol state, and close it unless it is borrowed.

        This is called again when the borrower has left.
        """


@runtime_checkable
class Lendable(Protocol):
    """A stream that threads can use outside the event loop."""

    def lend(self) -> Loan | None:
        """Lend the stream, or return None if it is busy."""


class Loan(Exclusive):
    """The right to use one streaming call and its connection outside the event loop.

    Its holder is the borrower, or the loan itself once the event loop has taken the connection back.
    """

    def __init__(self, lender: Lender, sock: socket.socket, http2: Http2, rpc: Rpc, clock: Clock) -> None:
        super().__init__()
        self.is_recalled = False
        """Whether the event loop has asked for the connection, so that no thread may borrow it again."""
        self._lender = lender
        self._socket = sock
        self._http2 = http2
        self._rpc = rpc
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._has_ended = False
        self._is_broken = False
        """Whether the state of the connection is unknown, so that it must be dropped."""
        self._was_used = True
        """Whether the loan has begun, or a thread has tried to borrow it, since the last check for idleness."""
        self._unsent = b""
        """The bytes that the socket has not accepted. The event loop writes them first when it resumes."""
        self._is_readable = _readiness_of(sock)
        self._timer = clock.call_at(clock.now() + IDLE_S, self._recall_if_idle)

    # -- on the borrower's thread

    def borrow(self, borrower: object) -> bool:
        """Take the connection, and return whether it was free. Call `give_back` or, on the loop, `settle` later."""
        self._was_used = True
        return not self.is_recalled and self.take(borrower)

    def is_quiet(self) -> bool:
        """Process what has arrived since the last call, and return whether a call can be sent now."""
        if self._is_readable(0.0):
            self._read()
        return self._rpc.status is None and not (self._rpc.inbox or self._unsent)

    def exchange(self, message: bytes, until: float) -> bytes | None:
        """Send a message, and return the next one that arrives, which stays in the inbox until `give_back`.

        Return None if the loop has to continue: at the time `until`, after a recall, or after a failure.
        """
        rpc = self._rpc
        self._http2.send(rpc, message)
        self._write()
        while not rpc.inbox and rpc.status is None and not self._unsent:
            if self._is_readable(SLICE_S):
                self._read()
            if self.is_recalled or self._clock.now() >= until:  # A response can also arrive slowly.
                break
        return rpc.inbox[0] if rpc.inbox else None

    def give_back(self) -> None:
        """Discard the message that `exchange` has returned, and return the connection."""
        self._http2.take(self._rpc)
        self.release()
        if self.is_recalled:
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self.recall)

    def _read(self) -> None:
        try:
            data = self._socket.recv(READ_BYTES)
        except OSError as error:
            self._fail(error)
        else:
            self._http2.receive(data)
            self._write()

    def _write(self) -> None:
        data = self._unsent + self._http2.data_to_send()
        if data:
            self._unsent = data
            try:
                sent_bytes = self._socket.send(data)
                self._unsent = data[sent_bytes:]
            except OSError as error:
                self._fail(error)

    def _fail(self, error: OSError) -> None:
        """Fail the connection after an error of its socket, unless the socket merely was not ready."""
        if not _is_from_socket(error):
            raise error
        if not isinstance(error, BlockingIOError):
            self._http2.fail(error)

    # -- on the event loop

    def recall(self) -> None:
        """End the loan now if nothing has borrowed the connection, and otherwise as soon as it is returned."""
        was_recalled = self.is_recalled
        self.is_recalled = True
        if self.take(self):  # No thread has the connection, and none can take it any more.
            if self._is_broken:
                self._break_off()
                return

            was_running = self._end()
            if was_running:
                if self._is_readable(0.0):  # A write must not be sent to a node that has closed the connection.
                    self._read()
                self._lender.resume(self._unsent)
        elif not was_recalled:  # A repeated recall must not extend the borrower's time.
            self._timer.cancel()
            self._timer = self._clock.call_at(self._clock.now() + RECALL_S, self.revoke)

    def settle(self, borrower: object, *, was_interrupted: bool) -> None:
        """End the loan on behalf of a borrower that has stopped using the connection, and may not have returned it."""
        if self.holder is borrower:
            if was_interrupted:
                self._is_broken = True
            self.pass_to(self)  # No other thread may borrow a connection on which a response is due.
        self.recall()

    def revoke(self) -> None:
        """End the loan immediately. If the connection is borrowed, it is dropped."""
        self.is_recalled = True
        if self.take(self):
            self.recall()
        else:
            self._break_off()

    @property
    def is_borrowed(self) -> bool:
        """Whether a thread may be using the socket."""
        return self.holder not in (None, self)

    def _break_off(self) -> None:
        self._is_broken = True
        self._end()
        self._lender.break_off(ConnectionError("the connection was dropped because a call on it was interrupted"))

    def _end(self) -> bool:
        """Mark the loan as ended, and return whether it was still running."""
        had_ended = self._has_ended
        self._has_ended = True
        self._timer.cancel()
        return not had_ended

    def _recall_if_idle(self) -> None:
        if self._was_used or self.is_borrowed:
            self._was_used = False
            self._timer = self._clock.call_at(self._clock.now() + IDLE_S, self._recall_if_idle)
        else:
            self.recall()


def _is_from_socket(error: OSError) -> bool:
    """Return whether a socket raised an error. A signal handler can also raise an OSError, such as TimeoutError."""
    frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
    return frame.f_globals is globals()  # A socket's methods are written in C, so they add no frame.


def _readiness_of(sock: socket.socket) -> Callable[[float], object]:
    """Return a function that waits up to N seconds for the socket to be readable, and returns whether it is."""
    if sys.platform == "win32" or not hasattr(select, "poll"):
        return lambda seconds: select.select([sock], [], [], seconds)[0]
    poller = select.poll()  # On POSIX, `select.select` fails for file descriptors above 1023.
    poller.register(sock, select.POLLIN)
    return lambda seconds: poller.poll(seconds * 1000)
