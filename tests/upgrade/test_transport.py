"""Tests both clients against real nodes of this version and of the latest release: TLS, IPv6, nginx and shutdowns.

A lone call of the blocking client does its own I/O, so each test also runs with that client.
"""

import asyncio
import random
import re
import signal
import socket
import subprocess
import threading
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest

import ostraka
from ostraka import aio
from ostraka._transport import link
from ostraka._transport.http2 import WINDOW_BYTES, Http2
from tests.certificates import create_certs
from tests.e2e.harness import configured, connection_error, tool, until
from tests.e2e.member import KILL_WITH_PARENT
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MIB = 2**20
TIMEOUT_S = 30.0
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off;
  client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  server {{
    listen {address} ssl http2;
    ssl_certificate {certs}/n1.crt; ssl_certificate_key {certs}/n1.key;
    keepalive_requests 5;
    client_max_body_size 0;
    location / {{ grpc_pass grpc://{node}; }}
  }}
}}
"""


class Threaded:
    """Gives the blocking client the interface of the asyncio client."""

    def __init__(self, *arguments, **options):
        self._client = ostraka.Client(*arguments, **options)

    def __getattr__(self, name):
        return partial(asyncio.to_thread, getattr(self._client, name))


@asynccontextmanager
async def connected(kind, address, **options):
    client = kind(address, timeout=TIMEOUT_S, **options)
    try:
        yield client
    finally:
        await client.close()


@pytest.fixture(params=[aio.Client, Threaded], ids=["asyncio", "blocking"])
def kind(request):
    return request.param


class Traffic:
    """Records the connections that have sent messages, and whether a caller's own thread has sent any."""

    def __init__(self, monkeypatch):
        self.connections, self.was_direct, send = set(), False, Http2.send

        def recording(http2, *arguments, **options):
            self.connections.add(http2)
            self.was_direct |= threading.current_thread().name.startswith("asyncio_")
            send(http2, *arguments, **options)

        monkeypatch.setattr(Http2, "send", recording)


@pytest.fixture
def traffic(monkeypatch):
    return Traffic(monkeypatch)


@pytest.fixture(scope="module", params=[None, releases.PREVIOUS], ids=["today", "released"])
def prefix(request, tmp_path_factory):
    """The start of a command that runs a node of each version."""
    if request.param is None:
        return ()
    return releases.install(releases.wheel(request.param), tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    return create_certs(tmp_path_factory.mktemp("certs"), "n1", clients=("shop",))


@contextmanager
def one_node(tmp_path_factory, prefix, *, listen="127.0.0.1", advertise=None, files=None, **options):
    with configured(tmp_path_factory.mktemp("node"), size=1, wrapper=lambda _: prefix, **options) as cluster:
        node, own = cluster["n1"], cluster["n1"].endpoint
        node.endpoint = own.replace("127.0.0.1", listen)
        text = node.node.config_file.read_text().replace(own, advertise or node.endpoint)
        addresses = f'listen_client = "{node.endpoint}"\nadvertise_client = "{advertise or node.endpoint}"'
        node.node.config_file.write_text(re.sub("listen_client = .*", addresses, text))
        node.start()
        asyncio.run(form(cluster, files or {}))
        yield node


async def form(cluster, files):
    async with aio.Client(cluster.endpoints, **files) as client:
        await cluster.until_ready(client)


@pytest.fixture(scope="module")
def secure(tmp_path_factory, prefix, certs, files):
    """A node that listens only on IPv6, and requires TLS and a client certificate."""
    settings = f'client_ca = "{certs}/client-ca.crt"'
    with one_node(tmp_path_factory, prefix, listen="[::1]", files=files, certs=certs, settings=settings) as node:
        yield node


@pytest.fixture(scope="module")
def files(certs):
    return {"ca": certs / "ca.crt", "cert": certs / "shop.crt", "key": certs / "shop.key"}


@pytest.fixture(scope="module")
def aging(tmp_path_factory, prefix):
    """A node without TLS that sends GOAWAY on each connection after 0.2 s."""
    with one_node(tmp_path_factory, prefix, settings="[limits]\nconnection_age_ms = 200") as node:
        yield node


@pytest.fixture(scope="module")
def proxied(tmp_path_factory, prefix, certs):
    """The address of an nginx that terminates TLS, and the node behind it, which advertises only that address."""
    directory = tmp_path_factory.mktemp("nginx")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with one_node(tmp_path_factory, prefix, advertise=address) as node:
        (directory / "nginx.conf").write_text(NGINX.format(address=address, certs=certs, node=node.endpoint))
        command = [*KILL_WITH_PARENT, tool("nginx"), "-p", f"{directory}/", "-c", "nginx.conf", "-e", "error.log"]
        with subprocess.Popen(command) as nginx:
            try:
                yield address, node
            finally:
                nginx.kill()


async def write_and_read(client, value=b"value"):
    """Check that a write is applied exactly once, and is read back."""
    key = f"key/{random.getrandbits(64)}"
    await client.put(key, value)
    found = await client.get(key)
    assert (found.value == value, found.version) == (True, 1)
    return key


async def transfer_large_values(client):
    """Exceed the node's flow-control window with concurrent writes, and the client's with lone and concurrent reads."""
    value = random.randbytes(MIB)
    key = await write_and_read(client, value)
    await asyncio.gather(*(write_and_read(client, value) for _ in range(4)))
    for _ in range(WINDOW_BYTES // MIB + 1):
        assert (await client.get(key)).value == value


def test_client_certificates_over_ipv6(secure, files, kind, traffic):
    async def main():
        async with connected(kind, secure.endpoint, **files) as client:
            for _ in range(20):
                await write_and_read(client)
        assert traffic.was_direct == (kind is Threaded)
        async with connected(kind, secure.endpoint, ca=files["ca"]) as client:
            assert "requires a client certificate" in await connection_error(client)

    asyncio.run(main())


def test_large_values_and_flow_control(secure, files, kind, traffic):
    async def main():
        async with connected(kind, secure.endpoint, **files) as client:
            await transfer_large_values(client)
        assert len(traffic.connections) == 1

    asyncio.run(main())


def test_keepalive_drops_the_connection_to_a_frozen_node(secure, files, kind, traffic, monkeypatch):
    async def main():
        async with connected(kind, secure.endpoint, **files) as client:
            await write_and_read(client)
            first = list(traffic.connections)

            async def is_dropped():
                with pytest.raises(ostraka.OstrakaError):
                    await client.get("key", timeout=0.15)
                return any("keepalive" in str(each.failure) for each in first)

            secure.signal(signal.SIGSTOP)
            try:
                monkeypatch.setattr(link, "KEEPALIVE_INTERVAL_S", 0.25)
                monkeypatch.setattr(link, "KEEPALIVE_TIMEOUT_S", 0.5)
                await until(is_dropped, "the connection is dropped")
            finally:
                monkeypatch.undo()
                secure.signal(signal.SIGCONT)
            await write_and_read(client)

    monkeypatch.setattr(link, "TICK_S", 0.125)
    asyncio.run(main())


def test_no_call_fails_when_the_node_replaces_connections(aging, kind, traffic):
    async def main():
        async with connected(kind, aging.endpoint) as client:

            async def was_replaced():
                for _ in range(10):
                    await write_and_read(client)
                return sum(each.is_draining for each in traffic.connections) >= 3

            await until(was_replaced, "the node sends GOAWAY three times")
        assert traffic.was_direct == (kind is Threaded)

    asyncio.run(main())


def test_a_node_shuts_down_and_restarts_during_writes(aging):
    def stop():
        aging.signal(signal.SIGTERM)
        assert aging.wait() == 0

    async def write(client, stopped):
        while not stopped.done():
            await write_and_read(client)
        await write_and_read(client)

    async def main():
        async with connected(aio.Client, aging.endpoint) as first, connected(Threaded, aging.endpoint) as second:
            await asyncio.gather(write_and_read(first), write_and_read(second))
            stopped = asyncio.create_task(asyncio.to_thread(stop))
            stopped.add_done_callback(lambda _: aging.start())  # A node dies with the thread that has started it.
            await asyncio.gather(stopped, write(first, stopped), write(second, stopped))

    asyncio.run(main())


def test_nginx_passes_large_values_and_its_goaway_fails_no_call(proxied, certs, kind, traffic):
    async def main():
        async with connected(kind, proxied[0], ca=certs / "ca.crt") as client:
            await write_and_read(client)
            for _ in range(5):  # Each status is one of nginx's `keepalive_requests`. The stream outlasts the GOAWAY.
                await asyncio.gather(*(client.status(proxied[0]) for _ in range(4)))
                await write_and_read(client)
            assert sum(each.is_draining for each in traffic.connections) >= 4
            assert any(each.is_draining and each.rpcs for each in traffic.connections)
            await transfer_large_values(client)
        assert traffic.was_direct == (kind is Threaded)

    asyncio.run(main())


def test_nginx_reports_a_node_that_is_down_as_a_lost_connection(proxied, certs):
    async def main():
        (address, node), ca = proxied, certs / "ca.crt"
        async with connected(aio.Client, address, ca=ca) as first, connected(Threaded, address, ca=ca) as second:
            keys = {client: await write_and_read(client) for client in (first, second)}
            node.kill()
            try:
                for client in keys:
                    assert "502" in await connection_error(client)
            finally:
                node.start()
            for client, key in keys.items():
                assert (await client.get(key)).value == b"value"

    asyncio.run(main())
