"""Opens connections: a lasting one to a peer, which is tried at all of its addresses in turn, or a single probe.

The dialer also finds out whether the end of a connection means that the peer's process has died.

Rule 1. When an established connection ends, the peer is dialed again immediately. If it responds, nothing is reported.
Rule 2. The peer is reported as unreachable, once, if an attempt fails at least `GRACE_S` after the end, or if none has
succeeded after `SILENCE_S`.
Rule 3. A connection that ends within `FLAPPING_S` of the previous one counts as a failed attempt. It is not reported,
and the backoff continues.
"""

import asyncio
import logging
import os
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import inf

from ostraka._protocol.releases import release_of_level
from ostraka._util.clock import Timer
from ostraka._util.waiting import Backoff, within
from ostraka_server.base.config import Address
from ostraka_server.base.levels import MINIMUM
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.tls.listening import reason
from ostraka_server.routing.peers.connection import ConnectionOwner, Outgoing, ProbeConnection
from ostraka_server.routing.peers.frames import encode
from ostraka_server.routing.peers.sockets import Sockets
from ostraka_server.rules.paxos.formation import PeerRejected
from ostraka_server.wire.replica_pb2 import Frame

RECONNECT_BACKOFF = Backoff(0.05, 1.0)
"""It is used without jitter, because a peer has only one dialer on each other node."""

GRACE_S = 0.04
"""An attempt that fails sooner after the end of a connection proves nothing, because a proxy may be restarting. The
second attempt is just later than this."""

SILENCE_S = 0.4
"""How long a peer may take to respond again after the end of a connection. It covers TCP, TLS and the Hello at a
round-trip time of 120 ms."""

FLAPPING_S = RECONNECT_BACKOFF.max_s
"""A link is flapping if two of its connections end within this time."""

RESPONSE_TIMEOUT_S = 5.0
"""How long a node may take to respond to a Hello."""

_NOT_A_REPLICA_PORT = (
    "check that this is a replica port and not a client or HTTP port, that both nodes use TLS or neither does, "
    f"that its tls.node_names allows this node's certificate, and that it runs {release_of_level(MINIMUM)} or later"
)

log = logging.getLogger("ostraka.peers")


class Dialer:
    """Maintains this node's connection to one peer."""

    def __init__(
        self,
        node: str,
        owner: ConnectionOwner,
        sockets: Sockets,
        addresses: Mapping[str, Sequence[Address]],
        links: dict[str, Outgoing],
        on_unreachable: Callable[[str], None],
    ) -> None:
        """Create the dialer for `node`. It reads the live `addresses`, and keeps its open connection in `links`."""
        self._node = node
        self._owner = owner
        self._sockets = sockets
        self._addresses = addresses
        self._links = links
        self._on_unreachable = on_unreachable
        self._last_used: Address | None = None
        self._ended_at = -inf
        """When the last established connection ended."""
        self._suspicion: Timer | None = None
        """The timer that reports a silent peer. It runs from the end of a connection until the outcome is known."""
        self._peer_is_up = asyncio.Event()

    @property
    def is_steady(self) -> bool:
        """Whether there is a connection, and the previous one ended too long ago to share the cause of a new report."""
        return self._node in self._links and self._owner.clock.now() > self._ended_at + SILENCE_S + GRACE_S

    def hurry(self) -> None:
        """Shorten the current pause between two attempts to its minimum, because the peer is known to be running."""
        self._peer_is_up.set()

    async def run(self) -> None:
        """Connect, and reconnect whenever the connection is lost. Failed attempts back off exponentially."""
        clock = self._owner.clock
        attempts = 0
        try:
            while True:
                self._peer_is_up.clear()
                attempts += 1
                pause_s = RECONNECT_BACKOFF.pause_s(attempts)
                is_persistent = pause_s == RECONNECT_BACKOFF.max_s  # From then on, even a refused connection is logged.
                was_connected = await self._try_all(is_persistent=is_persistent)
                if was_connected:
                    attempts = 0
                    self._suspicion = clock.call_at(clock.now() + SILENCE_S, self._settle_suspicion)
                    continue

                # The connection from a dead peer stays open until its data in flight has arrived. A report would be
                # ignored until then, so the suspicion is kept for a later attempt or for its timer.
                failed_at = clock.now()
                if failed_at >= self._ended_at + GRACE_S and not self._owner.hears(self._node):
                    self._settle_suspicion()

                # A new connection from the peer ends the backoff, but not its first pause.
                await clock.sleep(RECONNECT_BACKOFF.first_s)
                if attempts > 1:
                    await within(clock, failed_at + pause_s, self._peer_is_up.wait())
        finally:
            self._end_suspicion()

    def _settle_suspicion(self) -> None:
        """End any suspicion, and report the suspected peer unless it has responded on a new connection."""
        link = self._links.get(self._node)
        if self._suspicion is not None and (link is None or link.peer is None):
            self._on_unreachable(self._node)
        self._end_suspicion()

    def _end_suspicion(self) -> None:
        if self._suspicion is not None:
            self._suspicion.cancel()
            self._suspicion = None

    async def _try_all(self, *, is_persistent: bool) -> bool:
        """Try each address once, starting with the last one that worked. Return True after a connection was used."""
        failures: dict[Address, Exception] = {}
        while (address := self._next_address(failures)) is not None:
            try:
                await self._connect_until_lost(address)
            except (PeerRejected, OSError) as error:
                failures[address] = error
            except Exception as error:  # A bug must not end the dialing, or the peer would stay unreachable.
                failures[address] = error
                if self._owner.log_limiter.is_due(self._node, repr(type(error))):
                    log.exception("internal error while connecting to a replica", extra=fields(node=self._node))
            else:
                self._last_used = address
                return True

        self._log_failures(failures, is_persistent=is_persistent)
        return False

    def _next_address(self, tried: Collection[Address]) -> Address | None:
        """Return the address to try next, or None. The known addresses may change between two attempts."""
        untried = [address for address in self._addresses.get(self._node, ()) if address not in tried]
        if self._last_used in untried:
            return self._last_used
        return untried[0] if untried else None

    def _log_failures(self, failures: Mapping[Address, Exception], *, is_persistent: bool) -> None:
        for address, failure in failures.items():
            # A peer that is starting or restarting refuses connections briefly. That is not worth a warning.
            if isinstance(failure, ConnectionRefusedError) and not is_persistent:
                continue

            why = cause(failure)
            if self._owner.log_limiter.is_due(self._node, str(address), why):
                log.warning(
                    "cannot connect to a replica: check that its node is running and reachable",
                    extra=fields(node=self._node, address=str(address), why=why),
                )

    async def _connect_until_lost(self, address: Address) -> None:
        """Connect, and return when the connection is lost.

        Raises OSError or PeerRejected if no connection is made, if the peer rejects it or closes it immediately, or
        if the link is flapping.
        """
        node = self._node
        clock = self._owner.clock
        link = await self._sockets.connect(partial(Outgoing, self._owner, node, address), address)
        try:
            link.check_name(node)
            link.say_hello()
            self._links[node] = link
            await self._until_ended(link)
        finally:
            if self._links.get(node) is link:
                del self._links[node]
            link.close()
            link.rpc.close()

        if isinstance(link.error, PeerRejected):
            raise link.error

        if link.peer is not None:
            now = clock.now()
            self._end_suspicion()
            since_previous_end_s = now - self._ended_at
            self._ended_at = now
            if since_previous_end_s > FLAPPING_S:
                return

        if isinstance(link.error, ssl.SSLError):
            raise link.error
        raise ConnectionRefusedError("the peer closed the connection immediately; its log may give the reason")

    async def _until_ended(self, link: Outgoing) -> None:
        """Wait until the connection ends. Raises TimeoutError if the peer does not identify itself."""
        clock = self._owner.clock
        has_ended = await within(clock, clock.now() + RESPONSE_TIMEOUT_S, link.ended.wait())
        if not has_ended and link.peer is None:
            raise TimeoutError(f"no response to a Hello: {_NOT_A_REPLICA_PORT}")
        await link.ended.wait()


async def probe(owner: ConnectionOwner, sockets: Sockets, address: Address) -> Frame:
    """Send this node's Hello to whichever node listens at `address`, and return the response.

    Raises OSError or PeerRejected if there is none.
    """
    connection = await sockets.connect(partial(ProbeConnection, owner), address)
    try:
        connection.write(encode(Frame(hello=owner.handler.hello())))
        await within(owner.clock, owner.clock.now() + RESPONSE_TIMEOUT_S, connection.ended.wait())
    finally:
        connection.close()

    if connection.response is not None:
        return connection.response
    if isinstance(connection.error, PeerRejected | ssl.SSLError):
        raise connection.error
    raise PeerRejected(f"no response to a Hello: {_NOT_A_REPLICA_PORT}")


def cause(error: Exception) -> str:
    """Describe why a connection failed."""
    if isinstance(error, ssl.SSLError):
        return reason(error)
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
