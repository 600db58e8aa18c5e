"""Keeps a new client from waiting for the connection to a distant node, which takes three round trips.

Every node forwards what it cannot serve, so a call can take a *detour* through a node that is already connected.

1. Only the first connection to an address is bypassed, and only for `CONNECT_TIMEOUT_S`. Calls then wait for it, so
   that an unreachable node is ejected.
2. That connection has a head start, so a client whose nodes are all near opens no other one. The head start is at least
   one round trip to the other node, which is about what a needless detour would cost.
3. If no stream is open after the head start, the client also connects to a few of its configured endpoints.
4. A call moves only while it has not been sent. A write is therefore never duplicated, and a session's id is never
   registered twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ostraka._calls.direct import Sent
from ostraka._routing.nodes import CONTACTS, Nodes
from ostraka._shared.waiting import within
from ostraka.clock import Clock
from ostraka.transport import Stream, Transport
from ostraka.transport.connection import CONNECT_TIMEOUT_S, ConnectionPool, Pending

HEAD_START_S: Final = 0.01
"""The time for which a client waits for a node before it assumes that the node is distant."""
OPENING_ROUND_TRIPS: Final = 3
"""The round trips until a stream is open: one each for TCP, for HTTP/2 and for the cluster's id."""


class TimedOpenings:
    """A `Transport` that records how long the first stream to each address takes to open."""

    def __init__(self, transport: Transport, clock: Clock) -> None:
        self._transport = transport
        self._clock = clock
        self.began: dict[str, float] = {}
        """The start time of the first attempt to open a stream, by address."""
        self.seconds: dict[str, float] = {}
        """The duration of each first attempt that has succeeded."""
        self.ended: set[str] = set()
        """The addresses whose first attempt has succeeded or failed."""
        self.waiters: dict[asyncio.Event, None] = {}
        """The events that are set whenever an attempt ends."""

    async def open(self, address: str) -> Stream:
        if address in self.began:
            return await self._transport.open(address)

        self.began[address] = self._clock.now()
        try:
            stream = await self._transport.open(address)
        except Exception:
            self._end(address)
            raise
        self.seconds[address] = self._clock.now() - self.began[address]
        self._end(address)
        return stream

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        return await self._transport.unary(address, method, request, timeout)

    async def close(self) -> None:
        await self._transport.close()

    def duration_s(self, address: str) -> float:
        """Return how long the first stream to an address took to open, or 0. A health check may take as long."""
        return self.seconds.get(address, 0.0)

    def _end(self, address: str) -> None:
        self.ended.add(address)
        for waiter in self.waiters:
            waiter.set()


class Detours:
    """Moves the calls that wait for a first connection to the nearest open one."""

    def __init__(self, nodes: Nodes, connections: ConnectionPool, openings: TimedOpenings, clock: Clock) -> None:
        self._nodes = nodes
        self._connections = connections
        self._openings = openings
        self._clock = clock
        self._is_closed = False
        self.settled_addresses = openings.ended  # Both objects add to this set.
        """The addresses whose calls take no detour, mostly because the first attempt to connect to them has ended."""

    async def send(self, address: str, send_to: Callable[[str], Sent]) -> Sent:
        """Queue a call for `address`, and return its attempt once it is clear which node receives it.

        The attempt's time excludes the wait for the connection, which says nothing about the node's latency.
        """
        sent = send_to(address)
        connection, pending, now = sent
        began = self._openings.began.get(address, now)
        if now >= began + CONNECT_TIMEOUT_S:  # Calls must now wait for the node, so that an unreachable one is ejected.
            self.settled_addresses.add(address)
            return sent

        changed = asyncio.Event()
        pending.answer.add_done_callback(lambda _: changed.set())
        self._openings.waiters[changed] = None
        try:
            while self._may_move(address, pending):
                # The head start is at least what a needless detour would cost.
                other = self.nearest()
                round_trip_s = 0.0 if other is None else self._openings.seconds[other] / OPENING_ROUND_TRIPS
                due = began + max(HEAD_START_S, round_trip_s)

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
            if address not in self._openings.began:
                self._connections.to(address)
        return seeds

    def nearest(self, preferred: str | None = None) -> str | None:
        """Return the address whose open stream was the quickest to open, if any.

        The address `preferred` wins unless it was slower by more than `HEAD_START_S`.
        """
        seconds = self._openings.seconds

        def cost_s(address: str) -> float:
            return seconds[address] - HEAD_START_S if address == preferred else seconds[address]

        usable = filter(self._is_usable, seconds)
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
