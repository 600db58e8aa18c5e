"""The TCP operations that the replica transport needs. The simulator has its own implementation.

Both ends are `asyncio.Protocol`s. Bytes arrive in the order in which they were written, or the connection is lost.
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka_server.base.config import Address
from ostraka_server.base.tls import listening
from ostraka_server.routing.peers.resolver import Resolver

if TYPE_CHECKING:
    from ostraka_server.base.tls.certificates import Certificates

UNACKNOWLEDGED_MAX_MS = 3000
"""A connection is closed if the peer acknowledges nothing for this long. Otherwise TCP would retransmit with
exponential backoff for 15 minutes, and a long partition would be followed by minutes of silence."""

CONNECT_TIMEOUT_S = 2.0
"""The timeout for the TCP handshake with one IP address. It is short because a new attempt notices a healed network
sooner than TCP's retransmissions do. It includes neither the name lookup nor the TLS handshake."""

TLS_TIMEOUT_S = 10.0
"""The timeout for the TLS handshake, which takes up to two more round trips and CPU time on both sides."""


class Listener(Protocol):
    """Accepts connections until it is closed."""

    @property
    def address(self) -> Address:
        """The listening address, with the port that was bound."""

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""


class Sockets(Protocol):
    """Listens for and opens TCP connections."""

    async def listen(self, make: Callable[[], asyncio.Protocol], address: Address) -> Listener:
        """Accept connections, each with a protocol that `make` returns. Raises OSError."""

    async def connect[P: asyncio.Protocol](self, make: Callable[[], P], address: Address) -> P:
        """Open a connection. Raises OSError, also after a timeout and if a certificate is rejected."""

    async def resolve(self, host: str) -> Sequence[str]:
        """Return all addresses of a host name, each of which can be used as a host. Raises OSError."""


class _TcpListener:
    def __init__(self, server: listening.Server, address: Address) -> None:
        self._server = server
        self.address = address

    def close(self) -> None:
        self._server.close()


class TcpSockets:
    """The operating system's sockets on the running event loop. They use TLS if certificates are given."""

    def __init__(
        self, clock: Clock, certificates: Certificates | None = None, resolver: Resolver | None = None
    ) -> None:
        self._clock = clock
        self._resolver = resolver or Resolver(clock)
        self._certificates = certificates

    async def listen(self, make: Callable[[], asyncio.Protocol], address: Address) -> Listener:
        contexts = None if self._certificates is None else self._certificates.replicas
        server = await listening.listen(make, address, contexts)
        for raw in server.sockets:
            _detect_dead_peer(raw)  # Accepted connections inherit these options.
        bound_port = server.sockets[0].getsockname()[1]
        return _TcpListener(server, Address(address.host, bound_port))

    async def resolve(self, host: str) -> Sequence[str]:
        return await self._resolver.resolve(host)

    async def connect[P: asyncio.Protocol](self, make: Callable[[], P], address: Address) -> P:
        *others, last = await self._resolver.resolve(address.host)
        for ip in others:
            with suppress(OSError):
                return await self._connect(make, ip, address)
        return await self._connect(make, last, address)

    async def _connect[P: asyncio.Protocol](self, make: Callable[[], P], ip: str, address: Address) -> P:
        loop = asyncio.get_running_loop()
        clock = self._clock
        context = None if self._certificates is None else self._certificates.to_replicas.get()
        protocol = make()

        # The TCP and TLS handshakes have separate timeouts, so a slow step delays the connection without preventing it.
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        raw = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            raw.setblocking(False)
            if not await within(clock, clock.now() + CONNECT_TIMEOUT_S, loop.sock_connect(raw, (ip, address.port))):
                raise TimeoutError(f"no response from {ip} within {CONNECT_TIMEOUT_S:g} s")
            _detect_dead_peer(raw)
        except BaseException:
            raw.close()
            raise

        host = address.host if context else None
        securing = loop.create_connection(lambda: protocol, sock=raw, ssl=context, server_hostname=host)
        if not await within(clock, clock.now() + TLS_TIMEOUT_S, securing):
            raise TimeoutError(f"the TLS handshake did not finish within {TLS_TIMEOUT_S:g} s")
        return protocol


def _detect_dead_peer(raw: socket.socket) -> None:
    """Set the options that close a connection whose peer has disappeared, even if the connection is idle."""
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    seconds = UNACKNOWLEDGED_MAX_MS // 1000
    for name, value in (
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPALIVE", seconds),  # This is the name of TCP_KEEPIDLE on macOS.
        ("TCP_KEEPINTVL", seconds),
        ("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MAX_MS),
    ):
        with suppress(AttributeError, OSError):  # No platform has all of these options.
            raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
