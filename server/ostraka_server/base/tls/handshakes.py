"""Performs TLS handshakes in memory, to find out how a peer would judge a certificate."""

import ssl
from contextlib import suppress

from ostraka._transport.tls import rejection_of
from ostraka_server.base.tls.listening import reason


def why_rejected(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None) -> str:
    """Return why a handshake between these contexts fails, or else ""."""
    try:
        handshake(client, server, host)
    except ssl.SSLCertVerificationError as error:
        return rejection_of(error).removesuffix(".")
    except ssl.SSLError as error:
        return reason(error)
    except ValueError as error:  # The host is not a valid name.
        return str(error)
    return ""


def handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None) -> ssl.SSLObject:
    """Complete a handshake in memory, and return the server's end. Raises SSLError."""
    if host is not None:
        host = host.partition("%")[0].removesuffix(".")  # The SDK omits an IPv6 zone and a final dot too.
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    dialing = client.wrap_bio(incoming=to_client, outgoing=to_server, server_hostname=host)
    accepting = server.wrap_bio(incoming=to_server, outgoing=to_client, server_side=True)

    # Each side runs until it needs the other's data. Three rounds complete a handshake.
    for _ in range(3):
        for side in dialing, accepting:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return accepting
