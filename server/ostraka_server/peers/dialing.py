"""Opens connections: a lasting one to a peer, which is tried at all of its addresses in turn, or a single probe."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Mapping, Sequence
from functools import partial

from ostraka._shared.waiting import Backoff, Retry, within
from ostraka_server.config import Address
from ostraka_server.logging_setup import fields
from ostraka_server.paxos.formation import PeerRejected
from ostraka_server.peers.connection import Outgoing, Owner, Probe
from ostraka_server.peers.frames import encode
from ostraka_server.peers.sockets import Sockets
from ostraka_server.tls.listening import reason
from ostraka_server.wire.replica_pb2 import Frame

RECONNECT_BACKOFF = Backoff(0.05, 1.0)
"""It is used without jitter, because a peer has only one dialer on each other node."""

RESPONSE_TIMEOUT_S = 5.0
"""How long a node may take to respond to a Hello."""

_NOT_A_REPLICA_PORT = (
    "check that this is a replica port and not a client or HTTP port, that both nodes use TLS or neither does, "
    "that its tls.node_names allows this node's certificate, and that it runs release 0.3 or later"
)

log = logging.getLogger("ostraka.peers")


class Dialer:
    """Maintains this node's connection to one peer."""

    def __init__(
        self,
        node: str,
        owner: Owner,
        sockets: Sockets,
        addresses: Mapping[str, Sequence[Address]],
        links: dict[str, Outgoing],
    ) -> None:
        """Create the dialer for `node`. It reads the live `addresses`, and keeps its open connection in `links`."""
        self._node = node
        self._owner = owner
        self._sockets = sockets
        self._addresses = addresses
        self._links = links
        self._last_used: Address | None = None

    async def run(self) -> None:
        """Connect, and reconnect with exponential backoff whenever that fails or the connection is lost."""
        retry = Retry(self._owner.clock, RECONNECT_BACKOFF)
        while True:
            is_persistent = RECONNECT_BACKOFF.pause_s(retry.failures + 1) == RECONNECT_BACKOFF.max_s
            if await self._try_all(is_persistent=is_persistent):
                retry.reset()
            await retry.pause()

    async def _try_all(self, *, is_persistent: bool) -> bool:
        """Try each address once, starting with the last one that worked. Return True after a connection was used."""
        failures: dict[Address, Exception] = {}
        while untried := [each for each in self._addresses.get(self._node, ()) if each not in failures]:
            address = self._last_used if self._last_used is not None and self._last_used in untried else untried[0]
            try:
                await self._use(address)
            except (PeerRejected, OSError) as error:
                failures[address] = error
            else:
                self._last_used = address
                return True
        for address, failure in failures.items():
            # A peer that is starting or restarting refuses connections briefly. That is not worth a warning.
            is_notable = is_persistent or not isinstance(failure, ConnectionRefusedError)
            if is_notable and self._owner.log_limiter.is_due(self._node, str(address), why := cause(failure)):
                log.warning(
                    "cannot connect to a replica: check that its node is running and reachable",
                    extra=fields(node=self._node, address=str(address), why=why),
                )
        return False

    async def _use(self, address: Address) -> None:
        """Connect, and return when the connection is lost.

        Raises OSError or PeerRejected if no connection is made, or if the peer rejects it or closes it immediately.
        """
        node, clock = self._node, self._owner.clock
        link = await self._sockets.connect(partial(Outgoing, self._owner, node, address), address)
        made = clock.now()
        try:
            link.check_name(node)
            link.say_hello()
            self._links[node] = link
            while not await within(clock, clock.now() + RESPONSE_TIMEOUT_S, link.ended.wait()) and link.peer is None:
                if self._owner.handler.must_identify(node):
                    raise TimeoutError(f"no response to a Hello: {_NOT_A_REPLICA_PORT}")
            await link.ended.wait()
        finally:
            if self._links.get(node) is link:
                del self._links[node]
            link.close()
            link.rpc.close()
        is_brief = clock.now() - made <= RECONNECT_BACKOFF.max_s
        if isinstance(link.error, PeerRejected) or (is_brief and isinstance(link.error, ssl.SSLError)):
            raise link.error
        if is_brief:
            raise ConnectionRefusedError("the peer closed the connection immediately; its log may give the reason")


async def probe(owner: Owner, sockets: Sockets, address: Address) -> Frame:
    """Send this node's Hello to whichever node listens at `address`, and return the response.

    Raises OSError or PeerRejected if there is none.
    """
    connection = await sockets.connect(partial(Probe, owner), address)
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
