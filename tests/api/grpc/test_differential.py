"""Two real nodes, one with each engine, get the same requests and must respond alike, except for `DIFFERENCES`."""

import asyncio
import base64
import gzip
import re
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from ostraka._transport import DETAIL_KEY
from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import ExchangeRequest
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.api.grpc.orca import TRAILER
from ostraka_server.api.grpc.policy import METADATA_BYTES_MAX
from ostraka_server.api.grpc.server import ENGINES
from ostraka_server.config import Address
from tests.api.grpc.echo import on_new_loop
from tests.etcd.differential import programs
from tests.etcd.differential.connection import METHODS
from tests.etcd.differential.runner import messages_in, with_revisions
from tests.fuzz.shapes import fill
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import Http2Client, connect, message
from tests.rigs.node.listening import bearer, guarded_node
from tests.simulation.stack.helpers.access_setup import new_user
from tests.simulation.stack.helpers.rpcs import EXCHANGE, is_etcd, method_at
from tests.tiers import quick_and_deep

PORTS = {"native": "listen_client", "etcd": "listen_etcd"}
PUT = {"native": "/ostraka.v1.KV/Put", "etcd": METHODS["Put"][0]}
NATIVE_WATCH, ETCD_WATCH = "/ostraka.v1.Watch/Watch", METHODS["Watch"][0]

UNEQUAL_FIELDS = {
    "cluster",
    "cluster_id",
    "member_id",
    "ballot_round",
    "raft_term",
    "TTL",
    "load",
    "position",
    "time",
    "written_unix_ms",
}
"""The fields of responses that depend on the cluster, on the time or on the division of a stream."""
UNEQUAL_HEADERS = {TRAILER, "grpc-accept-encoding"}
"""The load is measured. The built-in engine lists the encodings only when it rejects a request, and it omits an empty
`grpc-message`. Both save bytes in every response."""
TOO_LARGE = re.compile(r".*Received message larger than max .*")
"""grpcio's message has a prefix, and the size of the whole request even if that was compressed."""
TIMED_FIELDS = {"ttl_ms", "expiry", "min_revision", "at_unix_ms", "max_staleness_ms", "position"}
"""The fields of native requests that would make a response wait, or depend on the time."""


class Request(NamedTuple):
    path: str
    body: bytes
    headers: h2.Headers = ()


async def send(client: Http2Client, request: Request) -> h2.Response:
    await client.send_body(stream := client.start(request.path, request.headers), request.body)
    response = client.responses[stream]
    if request.path == ETCD_WATCH:  # The stream stays open, and its later responses depend on the timing.
        await client.until(lambda: response.has_ended or response.messages)
        client.send(h2.reset(stream))
        return h2.Response(response.blocks[:1], bytearray(b"".join(map(message, response.messages[:1]))))
    return await client.response(stream)


def without(parsed: Message, names: set[str]) -> Message:
    for each in messages_in(parsed):
        for name in names.intersection(each.DESCRIPTOR.fields_by_name):
            each.ClearField(name)
    return parsed


def comparable(path: str, response: h2.Response) -> tuple[object, ...]:
    """Return the headers, the trailers and the messages of a response, without what may differ."""
    blocks = [
        {name: TOO_LARGE.sub("large", value) for name, value in block.items() if value and name not in UNEQUAL_HEADERS}
        for block in response.blocks
    ]
    for block in blocks:
        if DETAIL_KEY in block:
            detail = ErrorDetail.FromString(base64.b64decode(block[DETAIL_KEY] + "=="))
            block[DETAIL_KEY] = without(detail, UNEQUAL_FIELDS)
    if not response.messages:
        return blocks, None
    kind = METHODS[path.rpartition("/")[2]][1] if is_etcd(path) else GetMessageClass(method_at(path).output_type)
    return blocks, without(kind.FromString(b"".join(response.messages)), UNEQUAL_FIELDS)  # This merges a stream.


@asynccontextmanager
async def both_nodes(directory: Path, api: str) -> AsyncIterator[dict[str, Address]]:
    """Run a node with each engine, and yield their addresses for one API."""
    async with AsyncExitStack() as stack:
        nodes = [guarded_node(directory / engine, engine, *new_user("nobody", [])) for engine in ENGINES]
        configs = await asyncio.gather(*map(stack.enter_async_context, nodes))
        yield {config.rpc_engine: getattr(config, PORTS[api]) for config in configs}


# Seeded requests


def native_requests(random: Random) -> Iterator[tuple[str, Message]]:
    """Yield valid requests for a few keys, and requests with random fields, most of which are invalid."""
    for number in range(200):
        key, end = sorted(random.sample(programs.KEYS, 2))
        put = kv.PutRequest(key=key, value=random.randbytes(random.choice((0, 10, 5000, 15_000))), prev_kv=True)
        valid: dict[str, Message] = {
            "Put": put,
            "Get": kv.GetRequest(key=key),
            "Range": kv.RangeRequest(key=key, range_end=end),
            "Delete": kv.DeleteRequest(key=key, prev_kv=True),
            "Update": kv.UpdateRequest(key=key, increment=1),
            "Increment": kv.IncrementRequest(key=key, by=-1, min=0),
            "Txn": kv.TxnRequest(compares=[{"key": end, "version": 0}], then=[{"put": put}]),
        }
        method = random.choice([*valid, "Put"])
        request = valid[method]
        if random.random() < 0.3:
            request = without(fill(type(request)(), random), TIMED_FIELDS)
        if random.random() < 0.2:
            yield EXCHANGE, ExchangeRequest(calls=[{"id": 1, "command": {method.lower(): request}}])
        else:
            yield f"/ostraka.v1.KV/{method}", request
        if number % 40 == 39:
            yield NATIVE_WATCH, WatchRequest(key=key, range_end=end, after_revision=1, until_revision=number // 20 + 2)


def etcd_requests(random: Random) -> Iterator[tuple[str, Message]]:
    """Yield a program of the comparison with etcd. Its leases have ids and last, and each watch is a new stream."""
    for number, (method, request) in enumerate(programs.program_of(5 * random.randrange(1000))):
        fields: Any = request
        is_unstable = method == "LeaseGrant" and (not fields.ID or fields.TTL < programs.LONG_TTL_S)
        if not is_unstable and (method != "Watch" or fields.HasField("create_request")):
            yield METHODS[method][0], with_revisions(request, lambda at, n=number: max(1, n // 5 + at - programs.HEAD))


def wrapped(path: str, request: Message, random: Random) -> Request:
    """Choose the caller, the metadata and the compression of a request. Damage some requests or their paths."""
    data = request.SerializeToString() + (b"\xff" if random.random() < 0.04 else b"")
    (caller,) = random.choices(("root", "nobody", "stranger", None), (30, 1, 1, 1))
    others = ("grpc-timeout", "600S"), ("user-agent", "test"), ("trace-bin", "AP8"), ("large", "x" * 9000)
    headers = [*bearer(caller), *random.sample(others, random.randrange(3))]
    if encoding := random.choice((None, None, "gzip", "deflate")):
        data = gzip.compress(data) if encoding == "gzip" else zlib.compress(data)
        headers.append(("grpc-encoding", encoding))
    path += "Missing" if random.random() < 0.02 else ""
    return Request(path, message(data, is_compressed=bool(encoding)), headers)


@pytest.mark.deep
@pytest.mark.parametrize("seed", quick_and_deep([1], [2]))
@pytest.mark.parametrize("api", PORTS)
@on_new_loop
async def test_both_engines_respond_alike_to_seeded_requests(api: str, seed: int, tmp_path: Path) -> None:
    random, statuses = Random(seed), Counter[int | None]()
    async with (
        both_nodes(tmp_path, api) as addresses,
        connect(addresses["builtin"]) as builtin,
        connect(addresses["grpcio"]) as grpcio,
    ):
        for path, request in (native_requests if api == "native" else etcd_requests)(random):
            sent = wrapped(path, request, random)
            own, reference = await asyncio.gather(send(builtin, sent), send(grpcio, sent))
            assert comparable(path, own) == comparable(path, reference), (path, request)
            statuses[own.status] += 1
    assert statuses[0] > statuses.total() / 3 and len(statuses) >= 5, statuses


# The deliberate differences

BODY = message(kv.PutRequest(key=b"key", value=b"value").SerializeToString())
"""A valid put in both APIs."""
FLAGGED = b"\1" + BODY[1:]
"""The same put, which claims to be compressed."""


class Difference(NamedTuple):
    """A put and its outcome with each engine: a status, `reset` for its stream, or `closed` for its connection."""

    builtin: str
    grpcio: str
    reason: str
    headers: h2.Headers = ()
    body: bytes = BODY


SPECIFIED = "gRPC's specification requires this."
HARMLESS = "The header is not needed to serve the request, and some proxies change it."
EXPLAINED = "A status tells the client what is wrong, and a reset does not."
UNUSED = "No service reads this metadata, so it does not have to fail the request."
OWN_WORDS = "Only the message differs, and it keeps the words by which the SDK recognizes a node."
NO_WAIT = "grpcio does not respond before the deadline, although no request can arrive any more."
SOON, BROTLI = [("grpc-timeout", "200m")], [("grpc-encoding", "br")]

DIFFERENCES = {
    "no message": Difference("UNIMPLEMENTED", "DEADLINE_EXCEEDED", NO_WAIT, SOON, b""),
    "half a message": Difference("INTERNAL", "DEADLINE_EXCEEDED", NO_WAIT, SOON, BODY[:-1]),
    "GET": Difference("INTERNAL", "reset", "A plain HTTP client gets the status 405.", [(":method", "GET")]),
    "no path": Difference("UNIMPLEMENTED", "reset", "It is an unknown method.", [(":path", None)]),
    "another content type": Difference("INTERNAL", "OK", SPECIFIED, [("content-type", "text/plain")]),
    "no content type": Difference("INTERNAL", "OK", SPECIFIED, [("content-type", None)]),
    "no te": Difference("OK", "reset", HARMLESS, [("te", None)]),
    "no authority": Difference("OK", "reset", HARMLESS, [(":authority", None)]),
    "no scheme": Difference("OK", "reset", HARMLESS, [(":scheme", None)]),
    "an invalid timeout": Difference("INTERNAL", "INTERNAL", EXPLAINED, [("grpc-timeout", "soon")]),
    "invalid binary metadata": Difference("OK", "INTERNAL", UNUSED, [("trace-bin", "!")]),
    "a list of binary metadata": Difference("OK", "INTERNAL", SPECIFIED, [("trace-bin", "AA,AA")]),
    "a name in upper case": Difference("OK", "INTERNAL", UNUSED, [("Trace", "1")]),
    "an unknown compression": Difference("UNIMPLEMENTED", "INTERNAL", SPECIFIED, BROTLI, FLAGGED),
    "an unused unknown compression": Difference("OK", "INTERNAL", "Nothing has to be inflated.", BROTLI),
    "an unnamed compression": Difference("INTERNAL", "INTERNAL", OWN_WORDS, (), FLAGGED),
    "damaged gzip": Difference("INTERNAL", "INTERNAL", OWN_WORDS, [("grpc-encoding", "gzip")], FLAGGED),
    "a large message": Difference("RESOURCE_EXHAUSTED", "RESOURCE_EXHAUSTED", OWN_WORDS, (), message(bytes(3 << 20))),
    "large metadata": Difference(
        "RESOURCE_EXHAUSTED", "RESOURCE_EXHAUSTED", OWN_WORDS, [("large", "x" * METADATA_BYTES_MAX)]
    ),
    "four times as much metadata": Difference(
        "RESOURCE_EXHAUSTED", "RESOURCE_EXHAUSTED", OWN_WORDS, [("large", "x" * 4 * METADATA_BYTES_MAX)]
    ),
}
"""The other files in this folder show those that concern a connection: padding, ALPN and RPCs during a stop."""


async def outcome(address: Address, request: Request) -> str:
    async with connect(address) as client:
        try:
            response = await send(client, request)
        except ConnectionError:
            return "closed"
    if response.status is None and response.blocks:
        return f"HTTP {response.blocks[0][':status']}"
    return next((code.name for code in StatusCode if code.value[0] == response.status), "reset")


@pytest.mark.deep
@pytest.mark.parametrize("api", PORTS)
@on_new_loop
async def test_the_engines_differ_as_listed(api: str, tmp_path: Path) -> None:
    async with both_nodes(tmp_path, api) as addresses:
        for name, each in DIFFERENCES.items():
            request = Request(PUT[api], each.body, [*each.headers, *bearer("root")])
            found = {engine: await outcome(address, request) for engine, address in addresses.items()}
            is_plain_http = api == "etcd" and "content-type" in dict(each.headers)  # That port also serves JSON.
            assert found == {"builtin": "HTTP 404" if is_plain_http else each.builtin, "grpcio": each.grpcio}, name
