"""Listens on the replica and HTTP ports, with or without TLS.

A TLS connection is passed to its protocol after the handshake, and a failed handshake is logged. asyncio's own TLS
server is not used, because it keeps its initial certificates and does not report failed handshakes.
"""

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from typing import Final, Protocol

from ostraka._transport.tls import MadeOfFiles, rejection_of
from ostraka._util.clock import BootClock
from ostraka_server.base.config import Address
from ostraka_server.base.config.parsers import is_wildcard
from ostraka_server.base.logging_setup import LogLimiter, fields

HANDSHAKE_TIMEOUT_S: Final = 5.0
HANDSHAKES_MAX: Final = 64
"""The maximum number of concurrent handshakes on one port. Further connections are closed."""
BACKLOG: Final = 16_384
"""The number of clients that may wait to be accepted. The kernel may allow fewer (`net.core.somaxconn`)."""
SHORT_BACKLOG: Final = 128
"""The same number for a port that has few clients."""
PAUSE_S: Final = 1.0
"""The pause after a failure to accept a connection, for example because too many files are open."""

log = logging.getLogger("ostraka.tls")


class Server(Protocol):
    """Accepts connections on one address until it is closed. Closing it leaves established connections open."""

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""

    def close(self) -> None: ...


async def listen(
    make: Callable[[], asyncio.Protocol],
    address: Address,
    contexts: MadeOfFiles[ssl.SSLContext] | None,
    *,
    has_queue: bool = False,
) -> Server:
    """Listen on `address`, and call `make` to create the protocol of each connection. Raises OSError.

    With `contexts`, connections use TLS. As on the gRPC port, 0.0.0.0 and :: both include IPv4 and IPv6.
    With `has_queue`, many clients can connect at the same time, and those beyond `HANDSHAKES_MAX` wait for their turn.
    """
    loop = asyncio.get_running_loop()
    is_plaintext = contexts is None
    backlog = BACKLOG if has_queue else SHORT_BACKLOG
    dual_stack = dual_stack_socket(address)
    if dual_stack is not None:
        bound = await loop.create_server(make, sock=dual_stack, backlog=backlog, start_serving=is_plaintext)
    else:
        bound = await loop.create_server(make, address.host, address.port, backlog=backlog, start_serving=is_plaintext)
    if contexts is None:
        return bound

    # With TLS, asyncio has only resolved the address and bound the sockets. Copies of them do the listening.
    sockets = [socket.socket(fileno=os.dup(original.fileno())) for original in bound.sockets]
    for listening in sockets:
        listening.setblocking(False)
        listening.listen(backlog)
    server = _TlsServer(make, contexts, sockets, has_queue)
    bound.close()
    return server


def dual_stack_socket(address: Address) -> socket.socket | None:
    """Bind one socket for IPv4 and IPv6 if `address` is a wildcard. Return None to use the address as it is."""
    if not is_wildcard(address.host) or not socket.has_dualstack_ipv6():
        return None
    try:
        return socket.create_server(("::", address.port), family=socket.AF_INET6, dualstack_ipv6=True)
    except OSError as error:  # The port may be in use only in the other address family.
        log.warning("cannot listen on both IPv4 and IPv6", extra=fields(address=str(address), why=error.strerror))
        return None


class _TlsServer:
    """Accepts TCP connections, and performs each handshake with the current certificates."""

    def __init__(
        self,
        make: Callable[[], asyncio.Protocol],
        contexts: MadeOfFiles[ssl.SSLContext],
        sockets: list[socket.socket],
        has_queue: bool,
    ) -> None:
        self.sockets = tuple(sockets)
        self._loop = asyncio.get_running_loop()
        self._make = make
        self._contexts = contexts
        self._log_limiter = LogLimiter(BootClock())
        self._handshakes: set[asyncio.Task[None]] = set()
        self._has_queue = has_queue
        self._accepting = [asyncio.create_task(self._accept(listening)) for listening in sockets]

    def close(self) -> None:
        for task in (*self._accepting, *self._handshakes):
            task.cancel()
        for listening in self.sockets:
            if listening.fileno() >= 0:
                # asyncio would otherwise log an error for a connection that is waiting.
                self._loop.remove_reader(listening)
                listening.close()

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            while self._has_queue and len(self._handshakes) >= HANDSHAKES_MAX:
                await asyncio.wait(self._handshakes, return_when=asyncio.FIRST_COMPLETED)
            try:
                accepted, _ = await self._loop.sock_accept(listening)
            except OSError as error:
                log.warning("cannot accept a connection", extra=fields(why=str(error)))
                await BootClock().sleep(PAUSE_S)
                continue
            if len(self._handshakes) >= HANDSHAKES_MAX and not self._has_queue:
                accepted.close()
                continue
            handshake = self._loop.create_task(self._handshake(accepted))
            self._handshakes.add(handshake)
            handshake.add_done_callback(self._handshakes.discard)

    async def _handshake(self, accepted: socket.socket) -> None:
        try:
            peer = accepted.getpeername()
            await self._loop.connect_accepted_socket(
                self._make, accepted, ssl=self._contexts.get(), ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
            )
        except ssl.SSLError as error:
            why = reason(error)
            if self._log_limiter.is_due(str(peer[0]), why):
                log.warning("TLS handshake failed", extra=fields(peer=str(peer), why=why))
        except OSError:
            accepted.close()  # The peer closed the connection, as a TCP health check does.


def reason(error: ssl.SSLError) -> str:
    """Explain for the log why a TLS handshake with a peer failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate was rejected: {rejection_of(error)}"
    name = getattr(error, "reason", None)  # OpenSSL has no name for some errors.
    return str(error) if name is None else _REASONS.get(name, name.lower().replace("_", " "))


_REASONS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer presented no certificate",
    "HTTP_REQUEST": "the peer does not use TLS",
    "WRONG_VERSION_NUMBER": "the peer does not use TLS",
    "UNSUPPORTED_PROTOCOL": "the peer uses a TLS version older than 1.2",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer does not trust the CA that signed this node's certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the peer uses a TLS version older than 1.2",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer rejected this node's certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer rejected this node's certificate as expired",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the peer rejected this node's certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the peer requires a client certificate",
}
