"""Tests the transport against a server that responds like a proxy without a node."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived

from ostraka import errors
from ostraka._transport import SHARDS, SPLIT
from ostraka._transport.connector import ACCEPTED_PAUSES_S, REFUSED_PAUSES_S
from ostraka._transport.grpc import GrpcTransport
from ostraka._transport.identity import OneCluster
from ostraka._transport.statuses import original_status
from ostraka._transport.tls import Tls
from ostraka.errors import Status, from_wire
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base import config
from ostraka_server.base.tls.certificates import Certificates
from tests.certificates import create_certs
from tests.client.transport.name_server import NAME, NameServer
from tests.client.transport.servers import HTTP_1, NODE, answered, error_of, message_of, responding, started
from tests.rigs.clocks import FrozenClock
from tests.rigs.grpc_loop import run_with_grpc
from tests.server.api.grpc.echo import FAIL, UNARY, echo_server

GRPC = {":status": "200", "content-type": "application/grpc"}
RESPONSES = [
    *({":status": str(status), "content-type": "text/html"} for status in range(200, 600) if status % 100 < 32),
    *(GRPC | {"grpc-status": str(status), "grpc-message": "no route"} for status in range(18)),
]


@asynccontextmanager
async def proxy(response, *, closes=False):
    """Run a server that ends each RPC with the headers `response`. Yield its address and its connections."""
    accepted = []

    async def serve(reader, writer):
        accepted.append(writer)
        http2 = H2Connection(H2Configuration(client_side=False))
        http2.initiate_connection()
        with suppress(OSError):
            while data := await reader.read(65536):
                requests = [each for each in http2.receive_data(data) if isinstance(each, RequestReceived)]
                if closes and requests:
                    break
                for request in requests:
                    http2.send_headers(request.stream_id, list(response.items()), end_stream=True)
                writer.write(http2.data_to_send())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", accepted


@pytest.mark.deep
def test_every_response_of_a_proxy_is_a_lost_connection_that_leaves_a_write_in_doubt():
    async def main():
        transport, response = GrpcTransport(FrozenClock()), {}
        async with proxy(response) as (address, _):
            for each in RESPONSES:
                response.clear()
                response.update(each)
                stream = await transport.open(address)
                for call in (stream.receive(), transport.unary(address, SPLIT.path, b"", 60.0)):
                    error = await error_of(call)
                    assert type(from_wire(error, write=False, origin="")) is errors.ConnectionLost, each
                    assert type(from_wire(error, write=True, origin="")) is errors.OutcomeUnknown, each
            await transport.close()

    asyncio.run(main())


@pytest.mark.parametrize("status", ["403", "404", "503"])
def test_a_stream_that_the_proxy_has_rejected_is_not_handed_out(status):
    async def main():
        transport = OneCluster(GrpcTransport(FrozenClock()))
        async with proxy({":status": status}) as (address, _):
            assert status in await message_of(transport, address)
            await transport.close()

    asyncio.run(main())


@pytest.mark.deep
def test_the_errors_of_a_nodes_grpc_library_keep_their_status():
    async def main():
        transport = GrpcTransport(FrozenClock())
        async with echo_server(request_bytes_max=10) as echo:
            for path, request, token, status in (
                (SPLIT.path, b"", None, Status.UNIMPLEMENTED),
                (UNARY, bytes(11), None, Status.RESOURCE_EXHAUSTED),
                (UNARY, b"", "t" * 16_300, Status.RESOURCE_EXHAUSTED),
                (FAIL, b"\xff", None, Status.UNKNOWN),  # The handler raises an exception.
            ):
                call = transport.unary(str(echo.address), path, request, 60.0, token=token)
                assert (await error_of(call)).code == status
        server, port = await started(NODE)
        stream = await transport.open(f"{NODE}:{port}")
        await asyncio.gather(stream.send(bytes(5 * 2**20)), return_exceptions=True)
        assert (await error_of(stream.receive())).code == Status.RESOURCE_EXHAUSTED
        await transport.close()
        await server.stop(None)

    run_with_grpc(main())


async def times_of_attempts(address, count, tls=None):
    """Make a call every 1/16 s for 5 s, and return the times at which `count()` has increased."""
    clock, times = FrozenClock(), []
    transport = GrpcTransport(clock, tls)
    for step in range(80):
        clock.seconds, before = step / 16, count()
        await error_of(transport.unary(address, SHARDS.path, b"", 60.0))
        times += [clock.seconds] * (count() - before)
    await transport.close()
    return times


@pytest.mark.parametrize("failure", ["closed", "HTTP/1", "closed after the handshake"])
def test_connections_that_a_proxy_accepts_and_drops_back_off(failure):
    async def main():
        servers = {"closed": lambda: responding(b""), "HTTP/1": lambda: responding(HTTP_1)}
        async with servers.get(failure, lambda: proxy({}, closes=True))() as (where, accepted):
            times = await times_of_attempts(f"{NODE}:{where}" if failure in servers else where, accepted.__len__)
        assert times[:5] == [0, 0.125, 0.375, 0.8125, 1.625]
        assert times[-1] - times[-2] == ACCEPTED_PAUSES_S[1]

    asyncio.run(main())


def test_the_error_during_a_backoff_repeats_the_response_of_the_proxy():
    async def main():
        async with proxy({":status": "502"}) as (address, accepted):
            transport = GrpcTransport(FrozenClock())
            for _ in range(2):
                assert "502" in (await error_of(transport.unary(address, SHARDS.path, b"", 60.0))).message
                transport.reconnect(address)
            assert len(accepted) == 1
            await transport.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("response", "status"),
    [({":status": "403"}, Status.PERMISSION_DENIED), ({":status": "502"}, Status.UNAVAILABLE)],
)
def test_the_status_of_a_proxy_survives_a_backoff_and_any_rewording(response, status):
    async def main():
        async with proxy(response) as (address, accepted):
            transport = GrpcTransport(FrozenClock())
            for _ in range(2):
                error = await error_of(transport.unary(address, SHARDS.path, b"", 60.0))
                error.message = "a proxy responded with gRPC status 16: this text is not data"
                assert original_status(error) == status
                transport.reconnect(address)
            assert len(accepted) == 1
            await transport.close()

    asyncio.run(main())


@pytest.mark.parametrize("response", [{":status": "403"}, GRPC | {"grpc-status": "7"}])
def test_a_stream_keeps_the_status_of_a_proxy(response):
    async def main():
        async with proxy(response) as (address, _):
            transport = GrpcTransport(FrozenClock())
            stream = await transport.open(address)
            assert original_status(await error_of(stream.receive())) == Status.PERMISSION_DENIED
            await transport.close()

    asyncio.run(main())


def counted_attempts(monkeypatch):
    """Return a list that gets an item for each attempt to connect a socket."""
    attempts, loop = [], asyncio.get_running_loop()
    connect = loop.sock_connect
    monkeypatch.setattr(loop, "sock_connect", lambda *arguments: attempts.append(None) or connect(*arguments))
    return attempts


def test_refused_connections_back_off_briefly(monkeypatch):
    async def main():
        with socket.socket() as nobody:
            nobody.bind((NODE, 0))
            times = await times_of_attempts(f"{NODE}:{nobody.getsockname()[1]}", counted_attempts(monkeypatch).__len__)
        assert times[:3] == [0, 0.0625, 0.1875]
        assert times[-1] - times[-2] == REFUSED_PAUSES_S[1]

    asyncio.run(main())


@asynccontextmanager
async def tls_node(certs, host, **settings):
    files = config.Tls(ca=certs / "ca.crt", cert=certs / "n1.crt", key=certs / "n1.key", **settings)
    server = new_server(config.Limits(), {})
    port = listen(server, config.Address(host, 0), certificates=Certificates(files)).port
    await server.start()
    yield f"{host}:{port}"
    await server.stop(None)


@pytest.mark.deep
def test_a_client_whose_certificate_is_rejected_backs_off_like_any_failed_handshake(tmp_path, monkeypatch):
    async def main():
        own, other = create_certs(tmp_path / "own", "n1"), create_certs(tmp_path / "other", "n1")
        async with tls_node(own, "127.0.0.1", client_ca=own / "ca.crt") as address:
            tls = Tls(own / "ca.crt", other / "n1.crt", other / "n1.key")
            assert await times_of_attempts(address, counted_attempts(monkeypatch).__len__, tls) == [0, 1, 3]

    asyncio.run(main())


def test_a_certificate_without_the_ip_address_is_explained(tmp_path):
    async def main():
        certs = create_certs(tmp_path / "certs", "n1")
        async with tls_node(certs, NODE) as address:
            message = await message_of(GrpcTransport(FrozenClock(), Tls(certs / "ca.crt")), address)
        assert f"not valid for {NODE}" in message
        assert "listed as a DNS name" in message
        assert ":" not in message  # The text before a colon is dropped when the errors of several nodes are combined.

    asyncio.run(main())


def test_reconnecting_moves_to_the_next_ip_address_and_lets_streams_continue(monkeypatch):
    async def main():
        NameServer(monkeypatch, "127.0.0.35", "127.0.0.36")
        first, port = await started("127.0.0.35")
        second, _ = await started("127.0.0.36", port)
        transport, address, peers = GrpcTransport(FrozenClock()), f"{NAME}:{port}", []
        stream = await transport.open(address)
        for _ in range(3):
            assert await answered(transport, address)
            peers.append(transport._current[address].established.peer)
            transport.reconnect(address)
        assert peers == ["127.0.0.35", "127.0.0.36", "127.0.0.35"]
        await stream.send(b"frame")
        assert await stream.receive() == b"frame"
        await transport.close()
        await asyncio.gather(first.stop(None), second.stop(None))

    run_with_grpc(main())
