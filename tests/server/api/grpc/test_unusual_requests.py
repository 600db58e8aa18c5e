"""A real node responds to each invalid or unusual request with a status, on the ports of both APIs."""

from pathlib import Path
from typing import NamedTuple

import pytest
from grpc import StatusCode

from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.api.grpc.policy import METADATA_BYTES_MAX
from ostraka_server.base.config import Address
from tests.rigs.http2_client import Headers, connect, message
from tests.rigs.node.listening import bearer, guarded_node
from tests.server.api.grpc.echo import on_new_loop

PORTS = {"native": "listen_client", "etcd": "listen_etcd"}
PUT = {"native": "/ostraka.v1.KV/Put", "etcd": "/etcdserverpb.KV/Put"}

BODY = message(PutRequest(key=b"key", value=b"value").SerializeToString())
"""A valid put in both APIs."""
FLAGGED = b"\1" + BODY[1:]
"""The same put, which claims to be compressed."""
BROTLI = [("grpc-encoding", "br")]


class Case(NamedTuple):
    """A put, and the name of the status that it gets."""

    status: str
    headers: Headers = ()
    body: bytes = BODY


CASES = {
    "no message": Case("UNIMPLEMENTED", body=b""),
    "half a message": Case("INTERNAL", body=BODY[:-1]),
    "GET": Case("INTERNAL", [(":method", "GET")]),
    "no path": Case("UNIMPLEMENTED", [(":path", None)]),
    "another content type": Case("INTERNAL", [("content-type", "text/plain")]),
    "no content type": Case("INTERNAL", [("content-type", None)]),
    "an invalid timeout": Case("INTERNAL", [("grpc-timeout", "soon")]),
    # These headers are not needed to serve the request, and some proxies change them.
    "no te": Case("OK", [("te", None)]),
    "no authority": Case("OK", [(":authority", None)]),
    "no scheme": Case("OK", [(":scheme", None)]),
    # No service reads this metadata.
    "invalid binary metadata": Case("OK", [("trace-bin", "!")]),
    "a list of binary metadata": Case("OK", [("trace-bin", "AA,AA")]),
    "a name in upper case": Case("OK", [("Trace", "1")]),
    # Compression
    "an unknown compression": Case("UNIMPLEMENTED", BROTLI, FLAGGED),
    "an unused unknown compression": Case("OK", BROTLI),
    "an unnamed compression": Case("INTERNAL", body=FLAGGED),
    "damaged gzip": Case("INTERNAL", [("grpc-encoding", "gzip")], FLAGGED),
    # Sizes
    "a large message": Case("RESOURCE_EXHAUSTED", body=message(bytes(3 << 20))),
    "large metadata": Case("RESOURCE_EXHAUSTED", [("large", "x" * METADATA_BYTES_MAX)]),
    "four times as much metadata": Case("RESOURCE_EXHAUSTED", [("large", "x" * 4 * METADATA_BYTES_MAX)]),
}


async def outcome(address: Address, path: str, case: Case) -> str:
    async with connect(address) as client:
        stream = client.start(path, [*case.headers, *bearer("root")])
        await client.send_body(stream, case.body)
        response = await client.response(stream)
    if response.status is None and response.blocks:
        return f"HTTP {response.blocks[0][':status']}"
    return next((code.name for code in StatusCode if code.value[0] == response.status), "reset")


@pytest.mark.deep
@pytest.mark.parametrize("api", PORTS)
@on_new_loop
async def test_each_request_gets_its_status(api: str, tmp_path: Path) -> None:
    async with guarded_node(tmp_path) as config:
        for name, case in CASES.items():
            is_plain_http = api == "etcd" and "content-type" in dict(case.headers)  # That port also serves JSON.
            expected = "HTTP 404" if is_plain_http else case.status
            assert await outcome(getattr(config, PORTS[api]), PUT[api], case) == expected, name
