"""Behavior of real clients that other HTTP/2 and gRPC servers have been reported to mishandle."""

import asyncio
import socket
import ssl
from pathlib import Path

import pytest

from ostraka_server.base.config import Address
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import connect, frame, message
from tests.server.api.grpc.echo import UNARY, call_compressed, echo_server, noise, on_new_loop
from tests.server.api.grpc.tls_clients import VERSIONS, context_of
from tests.server.base.tls.organization import Organization


@pytest.mark.parametrize("encoding", ["gzip", "deflate"])
@on_new_loop
async def test_an_empty_message_may_be_marked_as_compressed(encoding: str) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        assert (await call_compressed(client, encoding, b"")).messages == [b""]


@on_new_loop
async def test_pings_that_measure_the_bandwidth_during_a_large_response_are_allowed() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await client.send_body(stream := client.start(UNARY), message(noise(1 << 20)))
        response = client.responses[stream]
        for size in range(100_000, 1 << 20, 100_000):  # Each step is larger than the window.
            await client.until(lambda size=size: len(response.body) > size)
            client.send(frame(h2.PING, 0, 0, bytes(8)))
        assert (await client.response(stream)).messages == [noise(1 << 20)]


def end_tls(address: Address, context: ssl.SSLContext, who: str) -> None:
    """Let one side end a connection. Raises OSError unless the server sends close_notify and then closes the socket."""
    plain = socket.create_connection(address, timeout=60)
    with context.wrap_socket(plain, server_hostname=address.host, suppress_ragged_eofs=False) as secured:
        secured.sendall(h2.PREFACE + h2.settings({}))
        received = b""
        while frame(h2.SETTINGS, h2.ACK) not in received:
            received += secured.recv(1)
        if who == "server":
            secured.sendall(frame(h2.PUSH_PROMISE))
            while secured.recv(1000):
                pass
        assert secured.unwrap().recv(1) == b""


@pytest.mark.scaled
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("who", ["client", "server"])
@on_new_loop
async def test_the_builtin_engine_ends_tls_with_close_notify(tmp_path: Path, version: ssl.TLSVersion, who: str) -> None:
    """Some clients wait for that alert when they close a connection, and others report an error without it."""
    organization = Organization(tmp_path)
    context = context_of(organization, version=version)
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    async with echo_server(None, organization.node("n1")) as echo:
        await asyncio.to_thread(end_tls, echo.address, context, who)
