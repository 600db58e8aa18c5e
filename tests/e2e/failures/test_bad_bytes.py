"""A node survives any bytes on any port, and logs the connections that it rejects."""

import asyncio
import random
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from ostraka.testing._devcluster.ports import HOST
from ostraka.v1.cluster_pb2 import Node
from ostraka_server.base.levels import HIGHEST, MINIMUM
from ostraka_server.routing.peers.frames import FRAME_BYTES_MAX, encode, header, seal
from ostraka_server.wire.replica_pb2 import Frame, GroupReplica, Hello, Identity
from tests.e2e.harness import CLUSTER, Cluster
from tests.e2e.workloads.background_load import undisturbed

pytestmark = pytest.mark.e2e

RESPONSE_SECONDS_MAX = 10.0
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
TLS_CLIENT_HELLO = bytes.fromhex("16030100c8010000c40303") + bytes(189)


def _noise(count: int) -> Iterator[bytes]:
    """Yield reproducible random data of up to 64 KiB. Every power of two is equally likely as a length."""
    rng = random.Random(7)
    for _ in range(count):
        yield rng.randbytes(2 ** rng.randrange(17))


def _hello(**fields: object) -> bytes:
    identity = Identity(node="n9", replicas=[GroupReplica(group=group, replica=9 + group) for group in (0, 1)])
    hello = Hello(format=1, cluster_name=CLUSTER, self=identity, client_address="x:1", replica_address="x:2")
    hello.feature_level = HIGHEST
    hello.MergeFrom(Hello(**fields))  # type: ignore[arg-type]
    return encode(Frame(hello=hello))


def _flipped(data: bytes) -> bytes:
    return data[:-1] + bytes((data[-1] ^ 1,))


REPLICA_BYTES = {
    "a wrong checksum": (_flipped(_hello()), "checksum does not match"),
    "a huge length": (header(FRAME_BYTES_MAX + 1, 0), "claims 67108865 bytes"),
    "a damaged length": (b"\0\4" + _hello()[2:], "header's checksum does not match"),
    "no frame within": (seal(b"\xff" * 40), "not a wire.Frame"),
    "no hello first": (encode(Frame(messages=[b"\xff" * 40])), "messages before a hello"),
    "a repeated replica ID": (_hello(self=Identity(replicas=[GroupReplica(replica=9)])), "one replica ID in each"),
    "a stranger of an older release": (_hello(feature_level=MINIMUM - 1), "works only with nodes of"),
    "another cluster": (_hello(cluster_name="other"), "belongs to cluster 'other'"),
    "another version": (_hello(format=2), "wire format 2"),
    "an unknown stage": (_hello(stage=99), "cluster formation stage (99)"),
}
WITH_HELLO = list(REPLICA_BYTES)[5:]
"""The cases whose sender looks like a node, and is therefore told why it was rejected."""


async def _send(port: int, data: bytes, *, then_end: bool = False) -> bytes:
    """Send data, and return the node's response. Raises TimeoutError if the node does not close the connection."""
    reader, writer = await asyncio.open_connection(HOST, port)
    response = b""
    try:
        with suppress(OSError):  # The node may already have closed the connection.
            writer.write(data)
            if then_end:
                writer.write_eof()
            await writer.drain()
        with suppress(ConnectionError):
            response = await asyncio.wait_for(reader.read(), RESPONSE_SECONDS_MAX)
    finally:
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()
    return response


@pytest.mark.long
@pytest.mark.parametrize("name", REPLICA_BYTES)
def test_an_invalid_replica_connection_is_rejected(cluster: Cluster, tmp_path: Path, name: str) -> None:
    data, why = REPLICA_BYTES[name]
    victim = cluster["n1"]

    async def rejected() -> None:
        async with undisturbed(cluster, tmp_path):
            before = victim.metric("ostraka_replica_connections_refused_total")
            response = await _send(victim.node.replica_port, data)
            assert why.encode() in response if name in WITH_HELLO else response == b""
            assert victim.metric("ostraka_replica_connections_refused_total") == before + 1

    asyncio.run(rejected())
    assert re.search(rf"replica connection refused.*{re.escape(why)}", victim.log_text())


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "why"),
    [
        pytest.param("n9", "the connection back to node n9", id="a stranger"),
        pytest.param("n1", "the name n1 is in use by a running node", id="the node's own name"),
        pytest.param("n2", "the name n2 is in use by a running node", id="another directory of a member"),
    ],
)
def test_an_unknown_node_is_not_accepted_as_a_peer(cluster: Cluster, tmp_path: Path, name: str, why: str) -> None:
    victim = cluster["n1"]

    async def rejected(address: str) -> None:
        addresses = {"client_address": address, "replica_address": address}
        hello = _hello(self=Identity(node=name), feature_level=HIGHEST, receiver="n1", **addresses)
        async with undisturbed(cluster, tmp_path), cluster.client() as client:
            before = victim.metric("ostraka_replica_connections_refused_total")
            response = await _send(victim.node.replica_port, hello)
            assert why in Frame.FromString(response[len(header(0, 0)) :]).rejection
            assert victim.metric("ostraka_replica_connections_refused_total") == before + 1
            admitted = [node for node in (await client.nodes()).nodes if node.state != Node.PENDING]
            assert sorted(node.node for node in admitted) == [member.name for member in cluster]
            assert address not in {node.replica_address for node in admitted}

    with socket.socket() as reserved:  # The node connects back to the advertised address.
        reserved.bind((HOST, 0))
        asyncio.run(rejected(f"{HOST}:{reserved.getsockname()[1]}"))
    assert re.search(rf"replica connection refused.*{re.escape(why)}", victim.log_text())


@pytest.mark.long
def test_random_bytes_on_every_port_do_not_affect_clients(cluster: Cluster, tmp_path: Path) -> None:
    async def noise() -> None:
        async with undisturbed(cluster, tmp_path):
            for data in _noise(40):
                for member in cluster:
                    node = member.node
                    for port in (node.client_port, node.replica_port, node.http_port):
                        await _send(port, data, then_end=True)

    asyncio.run(noise())


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", id="HTTP/1.1"),
        pytest.param(TLS_CLIENT_HELLO, id="TLS"),
        pytest.param(HTTP2_PREFACE + b"\xff" * 1000, id="HTTP/2 and nonsense"),
    ],
)
def test_another_protocol_on_the_client_port_is_rejected(cluster: Cluster, tmp_path: Path, data: bytes) -> None:
    async def rejected() -> None:
        async with undisturbed(cluster, tmp_path):
            await _send(cluster["n1"].node.client_port, data)

    asyncio.run(rejected())


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /nothing HTTP/1.1\r\n\r\n", b"404 Not Found"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", b"405 Method Not Allowed"),
        (b"\xff\xff\r\n\r\n", b"400 Bad Request"),
        (b"GET /" + b"x" * 100_000, b"431 Request Header Fields Too Large"),
    ],
    ids=lambda value: value[:12].decode("latin-1"),
)
def test_an_invalid_http_request_is_rejected(cluster: Cluster, data: bytes, status: bytes) -> None:
    response = asyncio.run(_send(cluster["n1"].node.http_port, data))
    assert response.startswith(b"HTTP/1.1 " + status)
