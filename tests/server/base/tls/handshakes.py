"""Issues certificates, and tries them in real handshakes."""

import asyncio
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

from ostraka._transport import TransportError
from ostraka._transport.grpc import GrpcTransport
from ostraka._transport.tls import MadeOfFiles, Tls
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base.config import Address, Limits
from ostraka_server.base.tls.certificates import Certificates
from tests.e2e.harness import tool

Contexts = MadeOfFiles[ssl.SSLContext]

EC = "ec -pkeyopt ec_paramgen_curve:"


def issue(directory: Path, name: str, new_key: str) -> None:
    """Write NAME.crt and NAME.key. The name "ca" gives a root CA, which signs all others."""
    command = f"{tool('openssl')} req -x509 -newkey {new_key} -nodes -subj /CN={name}"
    command += f" -keyout {name}.key -out {name}.crt"
    if name != "ca":
        command += " -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


def handshake(server: Contexts, client: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLObject:
    """Complete a handshake in memory, and return the client's end. Raises the error of the side that rejects it."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialed = client.wrap_bio(back, there, server_hostname="127.0.0.1", session=session)
    for side in 3 * (dialed, server.get().wrap_bio(there, back, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    with suppress(ssl.SSLWantReadError):
        dialed.read()  # This receives any session tickets.
    return dialed


def grpc_status(certificates: Certificates, client: Tls) -> int:
    """Return the status of a health check, which needs no permission."""

    async def check() -> int:
        health = Health([], lambda: True)
        server = new_server(Limits(), health.handlers(), certificates=certificates)
        address, transport = (
            listen(server, Address("127.0.0.1", 0), certificates=certificates),
            GrpcTransport(tls=client),
        )
        await server.start()
        try:
            await transport.unary(str(address), "/grpc.health.v1.Health/Check", b"", 30.0)
        except TransportError as failed:
            return failed.error.code
        finally:
            await transport.close()
            await server.stop(None)
        return 0

    return asyncio.run(check())
