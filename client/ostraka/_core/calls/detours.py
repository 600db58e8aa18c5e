"""Keeps a new client from waiting for the connection to a node that is distant or frozen.

Every node forwards what it cannot serve, so a call can take a *detour* through a node that is already connected.

1. A node is bypassed only until its first stream has opened. If an attempt to open it takes `CONNECT_TIMEOUT_S`, the
   next call that bypasses the node ejects it.
2. That connection has a head start, so a client whose nodes are all near opens no other one. The head start is at least
   one round trip to the other node, which is about what a needless detour would cost. It is much longer for a node
   that the user has chosen.
3. If no stream is open after the head start, the client also connects to a few of its configured endpoints.
4. A call moves only while it has not been sent. A write is therefore never duplicated, and a session's id is never
   registered twice.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from ostraka._core.calls.direct import Sent
from ostraka._core.routing.nodes import CONTACTS, Nodes
from ostraka._transport import Stream, Transport
from ostraka._transport.connection import CONNECT_TIMEOUT_S, ConnectionPool, Pending
from ostraka._util.clock import Clock
from ostraka._util.waiting import within

HEAD_START_S: Final = 0.01
"""The time for which a client waits for a node before it assumes that the node is distant."""
CHOSEN_HEAD_START_S: Final = 0.5
"""The time for which a read waits for a node that the user has chosen. A cache waits twice as long for its cluster."""
OPENING_ROUND_TRIPS: Final = 3
"""The round trips until a stream is open: one each for TCP, for HTTP/2 and for the cluster's id."""


class TimedOpenings:
    """A `Transport` that records how long the first stream to each address takes to open."""

    def __init__(self, transport: Transport, clock: Clock) -> None:
        self._transport = transport
        self._clock = clock
        self.attempted: set[str] = set()
        """The addresses to which an attempt to open a stream has begun."""
        self.began: dict[str, float] = {}
        """The start time of each attempt to open a first stream that is in progress, by address."""
        self.seconds: dict[str, float] = {}
        """The duration of each address's first successful attempt."""
        self.opened: set[str] = set()
        """The addresses to which a stream has been opened."""
        self.waiters: dict[asyncio.Event, None] = {}
        """The events that are set whenever a first stream opens."""

    async def open(self, address: str) -> Stream:
        if address in self.seconds:
            return await self._transport.open(address)

        began = self._clock.now()
        self.attempted.add(address)
        self.began[address] = began
        try:
            stream = await self._transport.open(address)
        finally:
            self.began.pop(address, None)

        self.seconds[address] = self._clock.now() - began
        self.opened.add(address)
        for waiter in self.waiters:
            waiter.set()
        return stream

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        return await self._transport.unary(address, method, request, timeout)

    async def close(self) -> None:
        await self._transport.close()

    def duration_s(self, address: str) -> float:
        """Return how long the first stream to an address took to open, or 0. A health check may take as long."""
        return self.seconds.get(address, 0.0)


class Detours:
    """Moves the calls that wait for a first connection to the nearest open one."""

    def __init__(self, nodes: Nodes, connections: ConnectionPool, openings: TimedOpenings, clock: Clock) -> None:
        self._nodes = nodes
        self._connections = connections
        self._openings = openings
        self._clock = clock
        self._is_closed = False
        self.settled_addresses = openings.opened  # Both objects add to this set.
        """The addresses whose calls take no detour, mostly because a stream to them has been opened."""

    async def send(
        self, address: str, send_to: Callable[[str], Sent], *, is_chosen: bool = False, failed_at: str = ""
    ) -> Sent:
        """Queue a call for `address`, and return its attempt once it is clear which node receives it.

        The attempt's time excludes the wait for the connection, which says nothing about the node's latency.
        `is_chosen` means that the user has chosen the node. The call does not return to the address `failed_at`.
        """
        sent = send_to(address)
        connection, pending, now = sent
        began = self._openings.began.get(address, now)
        head_start_s = CHOSEN_HEAD_START_S if is_chosen else HEAD_START_S

        changed = asyncio.Event()
        pending.answer.add_done_callback(lambda _: changed.set())
        self._openings.waiters[changed] = None
        try:
            while self._may_move(address, pending):
                # The head start is at least what a needless detour would cost.
                other = self.nearest(without=failed_at)
                round_trip_s = 0.0 if other is None else self._openings.seconds[other] / OPENING_ROUND_TRIPS
                due = began + max(head_start_s, round_trip_s)

                changed.clear()
                if now < due:
                    has_changed = await within(self._clock, due, changed.wait())
                    # A timer can fire slightly early, so the clock alone could cause a second wait for the same time.
                    now = self._clock.now() if has_changed else due
                elif other is None:  # The head start is over, but no stream is open that the call could move to.
                    self.connect_to_seeds()
                    await changed.wait()
                    now = max(now, self._clock.now())
                else:
                    if now >= began + CONNECT_TIMEOUT_S:  # A call that had waited would have failed by now.
                        self._nodes.eject(address, now, "the node does not accept a connection", reachable=False)
                    _withdraw(sent)
                    return send_to(other)
        except asyncio.CancelledError:
            _withdraw(sent)
            raise
        finally:
            del self._openings.waiters[changed]
        return connection, pending, self._clock.now()

    def connect_to_seeds(self) -> list[str]:
        """Start the first connections to a few configured endpoints, and return their addresses."""
        seeds = [address for address in self._nodes.seeds if not self._nodes.is_ejected(address)][:CONTACTS]
        for address in seeds:
            if address not in self._openings.attempted:
                self._connections.to(address)
        return seeds

    def nearest(self, preferred: str | None = None, *, without: str = "") -> str | None:
        """Return the address whose open stream was the quickest to open, if any, other than `without`.

        The address `preferred` wins unless it was slower by more than `HEAD_START_S`.
        """
        seconds = self._openings.seconds

        def cost_s(address: str) -> float:
            return seconds[address] - HEAD_START_S if address == preferred else seconds[address]

        usable = (address for address in seconds if address != without and self._is_usable(address))
        return min(usable, key=cost_s, default=None)

    def close(self) -> None:
        """Move no further calls, because that could open a connection while the others are being closed."""
        self._is_closed = True

    def _may_move(self, address: str, pending: Pending) -> bool:
        """Return whether a call that is queued for `address` can still take a detour."""
        if self._is_closed or address in self.settled_addresses:
            return False
        # A call moves only while it has not been sent, so a write is never duplicated.
        return not pending.sent and not pending.answer.done()

    def _is_usable(self, address: str) -> bool:
        connection = self._connections.existing(address)
        if connection is None or self._nodes.is_ejected(address):
            return False
        return connection.takes_calls and not connection.is_connecting


def _withdraw(sent: Sent) -> None:
    connection, pending, _ = sent
    pending.answer.cancel()  # This keeps a queued call from being sent.
    connection.withdraw(pending)
