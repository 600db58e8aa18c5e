"""A port in memory that serves both gRPC and HTTP."""

import json
from typing import Any

from ostraka_server.base.config import Limits
from tests.rigs import http2_client as h2
from tests.rigs.clocks import VirtualClock
from tests.rigs.http2_client import Http2Client
from tests.rigs.memory_port import MemoryPort
from tests.server.api.etcd.http.client import b64
from tests.server.api.etcd.http.json_node import JsonNode

KEY = {"key": b64(b"a/1")}


def shared_port(clock: VirtualClock, limits: Limits | None = None) -> tuple[JsonNode, MemoryPort]:
    node = JsonNode(clock, limits)
    return node, MemoryPort(clock, limits, node.new_guest())


def begin(client: Http2Client, path: str, headers: h2.Headers = (), method: str = "POST") -> int:
    """Send the headers of a request that is not gRPC. Only a POST has a body."""
    return client.start(path, [(":method", method), ("content-type", None), *headers], end=method != "POST")


async def post(client: Http2Client, path: str, body: object, headers: h2.Headers = ()) -> tuple[int, Any]:
    await client.send_body(stream := begin(client, path, headers), json.dumps(body).encode())
    response = await client.response(stream)
    return int(response.blocks[0][":status"]), json.loads(response.body)
