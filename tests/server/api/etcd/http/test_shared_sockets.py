"""The shared port on real sockets: TLS, the limit on connections, half-closed probes and stopping."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from ostraka._util.clock import BootClock
from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka_server.api.grpc.policy import native_policy
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base.config import Address, Limits
from ostraka_server.base.tls.certificates import Certificates
from tests.rigs.http2_client import connect
from tests.rigs.memory_port import UNARY, Service
from tests.server.api.etcd.http.client import b64, request
from tests.server.api.etcd.http.json_node import JsonNode
from tests.server.api.etcd.http.shared_ports import KEY, post
from tests.server.api.grpc.echo import on_new_loop
from tests.server.api.grpc.tls_clients import VERSIONS, context_of
from tests.server.base.tls.organization import NODE_NAMES, Organization

HOUR_MS = 3_600_000
CLOSE = {"Connection": "close"}
VERSION = request("/version", b"", CLOSE, "GET")


@pytest.fixture
def organization(tmp_path: Path) -> Organization:
    return Organization(tmp_path)


@asynccontextmanager
async def serving(
    certificates: Certificates | None = None, limits: Limits | None = None
) -> AsyncIterator[tuple[JsonNode, Address]]:
    node = JsonNode(BootClock(), limits)
    guest = node.new_guest(None if certificates is None else certificates.check_client)
    handlers = Service(node.clock).handlers()
    policy = native_policy(Limits())._replace(handshake_timeout_ms=HOUR_MS, ping_after_ms=HOUR_MS)
    server = new_server(limits or Limits(), handlers, policy=policy, certificates=certificates, guest=guest)
    address = listen(server, Address("127.0.0.1", 0), certificates=certificates)
    await server.start()
    try:
        yield node, address
    finally:
        await server.stop(None)
        await guest.close(0)


async def exchange(address: Address, data: bytes, tls: ssl.SSLContext | None = None) -> bytes:
    """Send bytes, and return all that the server sends until it closes the connection."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(address.host, address.port, ssl=tls)
        with closing(writer):
            writer.write(data)
            return await reader.read()
    return b""


@pytest.mark.scaled
@pytest.mark.parametrize("offered", [(), ("http/1.1",), ("h2",), ("http/1.1", "h2")], ids=",".join)
@on_new_loop
async def test_http_2_is_preferred_and_serves_both_json_and_grpc(
    organization: Organization, offered: list[str]
) -> None:
    context = context_of(organization, protocols=offered)
    async with serving(organization.node("n1")) as (_, address), connect(address, tls=context) as client:
        assert client.writer.get_extra_info("ssl_object").selected_alpn_protocol() == (offered[-1] if offered else None)
        assert (await client.call(UNARY, b"hello")).messages == [b"hello"]
        assert (await post(client, "/v3/kv/put", KEY))[0] == 200


@pytest.mark.deep
@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
@on_new_loop
async def test_large_http_1_messages_pass_through_tls(organization: Organization, version: ssl.TLSVersion) -> None:
    context, value = context_of(organization, None, version, ("http/1.1",)), b64(bytes(700_000))
    async with serving(organization.node("n1")) as (_, address):
        assert b" 200 " in await exchange(address, request("/v3/kv/put", KEY | {"value": value}, CLOSE), context)
        assert value.encode() in await exchange(address, request("/v3/kv/range", KEY, CLOSE), context)
        assert b"HTTP" not in await exchange(address, VERSION)


@pytest.mark.deep
@pytest.mark.parametrize(("name", "status"), [("a", 200), ("b", 403), ("impostor", 401)])
@on_new_loop
async def test_a_certificate_identifies_its_user_and_must_pass_the_check_of_names(
    organization: Organization, name: str, status: int
) -> None:
    """The impostor has the name of the user `a`, but its CA is trusted only for nodes."""
    organization.issue("a", "clients", "a.example")
    organization.issue("b", "clients", "b.example")
    organization.issue("impostor", "nodes", "a.example")
    context, put = context_of(organization, name, protocols=()), request("/v3/kv/put", KEY, CLOSE)
    async with serving(organization.node("n1", "root", NODE_NAMES, "people")) as (node, address):
        node.set_mode(ACCESS_ON)
        async with connect(address, tls=context, handshake=False) as client:
            client.send(put)
            assert (await client.reader.readline()).startswith(b"HTTP/1.1 %d " % status)
        async with connect(address, tls=context) as client:
            assert (await post(client, "/v3/kv/put", KEY))[0] == status
        assert not await exchange(address, VERSION, context_of(organization, protocols=()))


@on_new_loop
async def test_a_renewed_certificate_is_presented_to_http_1_clients(organization: Organization) -> None:
    context, host = context_of(organization, protocols=("http/1.1",)), "renewed-with-a-longer-name.example.com"
    certificates = organization.node("n1")
    async with serving(certificates) as (_, address):
        assert await exchange(address, VERSION, context)
        organization.issue("n1", "nodes", host)
        certificates.reload()
        reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context, server_hostname=host)
        with closing(writer):
            writer.write(VERSION)
            assert b"etcdserver" in await reader.read()


@on_new_loop
async def test_all_protocols_and_silent_connections_share_one_limit() -> None:
    async with serving(None, Limits(connections_max=3)) as (_, address), connect(address):
        async with connect(address, handshake=False), connect(address, handshake=False) as http:
            http.send(request("/version", method="GET"))
            assert await http.reader.readline() == b"HTTP/1.1 200 OK\r\n"
            assert not await exchange(address, VERSION)
        for _ in range(5):
            while not await exchange(address, VERSION):
                pass  # The server notices slightly later that a connection has ended.


@on_new_loop
async def test_a_probe_may_close_its_sending_side_before_the_read_has_finished() -> None:
    async with serving() as (node, address), connect(address, handshake=False) as client:
        may_finish = asyncio.Event()
        node.api.keyspace.current_header = lambda *_, **__: may_finish.wait()
        client.send(b"GET /health HTTP/1.0\r\n\r\n")
        client.writer.write_eof()
        await exchange(address, VERSION)  # The server has seen the end of the probe's input by now.
        may_finish.set()
        assert b'"health":"true"' in await client.reader.read()


@on_new_loop
async def test_stopping_ends_the_watches_of_both_versions(organization: Organization) -> None:
    context, body = context_of(organization, protocols=()), b'{"create_request":{"key":"YQ=="}}'
    tasks = len(asyncio.all_tasks())
    async with (
        (port := serving(organization.node("n1"))) as (node, address),
        connect(address, tls=context, handshake=False) as old,
        connect(address, tls=context) as new,
    ):
        old.send(request("/v3/watch", body))
        await old.reader.readuntil(b"created")
        await new.send_body(stream := new.start("/v3/watch", [("content-type", None)]), body)
        await new.until(lambda: new.responses[stream].body)
        await port.__aexit__(None, None, None)
        await node.gateway.feeds.background.cancel()  # The shard's feed belongs to the node, and not to the port.
        assert len(asyncio.all_tasks()) == tasks
        await new.until_closed()
