"""The decoders of input from etcd's clients: gRPC requests, JSON documents, HTTP connections and forwarded alarms."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from random import Random
from typing import Any, NoReturn
from unittest.mock import Mock

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from ostraka._transport import TransportError
from ostraka._util.clock import time_limit
from ostraka.errors import Status
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.grpc_port import etcd_handlers
from ostraka_server.api.etcd.http.decoding import InvalidJson, Splitter, decode
from ostraka_server.api.etcd.http.encoding import encode
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.methods import Method
from ostraka_server.api.grpc.interceptor import Malformed, lenient
from ostraka_server.replica.calls.call import acting_as
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster.etcd import SET_ALARM, EtcdAlarms
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse
from tests.fuzz.decoder import Decoder
from tests.rigs.clocks import VirtualClock, turns, virtual_runner
from tests.rigs.node.stepped import SteppedNode
from tests.server.api.etcd.http.client import chunk, request
from tests.server.api.etcd.http.json_node import JsonNode

WAIT_S = 2.0
"""The virtual time after which a call that waits, such as a watch, is cancelled."""

_ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
_PUT = etcd.PutRequest(key=b"k", value=b"v", lease=1, prev_kv=True)
_RANGE = etcd.RangeRequest(**_ALL, limit=2, revision=3, sort_order="DESCEND", sort_target="MOD", min_mod_revision=1)
_DELETE = etcd.DeleteRangeRequest(key=b"key", range_end=b"kez", prev_kv=True)
_TXN = etcd.TxnRequest(
    compare=[{"key": b"k", "target": "MOD", "result": "GREATER", "mod_revision": 1}],
    success=[{"request_put": _PUT}, {"request_txn": {"success": [{"request_range": _RANGE}]}}],
    failure=[{"request_delete_range": _DELETE}],
)
_WATCH = etcd.WatchRequest(create_request={**_ALL, "start_revision": 2, "prev_kv": True, "filters": ["NODELETE"]})
_LEADER = etcd.LeaderKey(name=b"e", key=b"e/1", rev=2, lease=1)
_SAMPLES: Sequence[Message] = (
    *(_PUT, _RANGE, _DELETE, _TXN, _WATCH),
    etcd.PutRequest(key=b"k", ignore_value=True, ignore_lease=True),
    etcd.WatchRequest(progress_request={}),
    etcd.CompactionRequest(revision=3),
    etcd.LeaseGrantRequest(TTL=5, ID=2),
    etcd.LeaseId(ID=1),
    etcd.LeaseTimeToLiveRequest(ID=1, keys=True),
    etcd.LockRequest(name=b"e", lease=1),
    etcd.CampaignRequest(name=b"e", lease=1, value=b"v"),
    etcd.LeaderRequest(name=b"e"),
    etcd.ProclaimRequest(leader=_LEADER, value=b"v"),
    etcd.ResignRequest(leader=_LEADER),
)
_SHARES: Mapping[type[Message], int] = {etcd.TxnRequest: 4, etcd.RangeRequest: 2, etcd.WatchRequest: 2}


def decoders() -> list[Decoder]:
    runner, clock = virtual_runner()
    with runner:
        methods = runner.run(_methods(clock))
    connections = [
        request("/v3/kv/txn", _json(_TXN), {"Authorization": "x" * 40, "Grpc-Timeout": "5S"}) + request("/v3/kv/put"),
        request("/v3/watch", None, {"Expect": "100-continue"}) + chunk(_json(_WATCH)) + chunk(b"{}") + chunk(b""),
        request("/v3beta/lease/keepalive", b'{"ID":1} {"ID":"2"}') + request("/health", method="HEAD"),
        request("/v3/kv/range", _json(_RANGE), {"Upgrade": "h2c"}) + request("n1:1", method="CONNECT"),
        b"GET /version HTTP/1.0\r\n\r\n",
    ]
    documents = [_json(each) for each in (_TXN, etcd.TxnRequest(), etcd.TxnRequest(compare=_TXN.compare))]
    return [
        *(_grpc_decoder(method) for method in methods if method.is_supported),
        Decoder("etcd JSON text", ("api.etcd.http.decoding:decode",), _text, documents, (InvalidJson,), share=5),
        Decoder("etcd JSON values", (), _values, [bytes(8)], (InvalidJson,), share=5),
        Decoder("etcd HTTP connection", (), partial(_on_node, _connection), connections, share=4),
        Decoder(
            "forwarded etcd alarm", ("admin.dispatcher:Dispatcher.serve_peer",), _alarm,
            [SetAlarmRequest(member=1, active=True).SerializeToString()], (TransportError,), SetAlarmRequest, share=1,
        ),
    ]  # fmt: skip


async def _methods(clock: VirtualClock) -> list[Method]:
    return JsonNode(clock).api.methods


def _json(message: Message) -> bytes:
    return b"".join(encode(message))


def _grpc_decoder(method: Method) -> Decoder:
    kind = method.request_type
    samples = [each.SerializeToString() for each in (*_SAMPLES, kind()) if isinstance(each, kind)]
    call = partial(_on_node, partial(_call, method))
    return Decoder(method.path, ("api.etcd.grpc_port:_handler",), call, samples, shape=kind, share=_SHARES.get(kind, 1))


# The JSON codec


def _text(data: bytes) -> None:
    """Check that the way a body is split does not matter, and that accepted documents survive a round trip."""
    documents = _split([data])
    assert documents == _split([data[at : at + 7] for at in range(0, len(data), 7)])
    for document in documents:
        message = decode(document, etcd.TxnRequest)
        assert decode(_json(message), etcd.TxnRequest) == message


def _split(pieces: Sequence[bytes]) -> list[bytes]:
    splitter, documents = Splitter(1 << 20), list[bytes]()
    for piece in pieces:
        splitter.feed(piece)
        documents += iter(splitter.next_document, None)
    return documents


_ODD_VALUES = (None, True, 0, -1, 2**63, 2**64, 1.5, "", "1", "YQ==", "MOD", "\ud800", [], [None], [1], {}, [{}], [[]])


def _values(data: bytes) -> None:
    """Decode valid JSON in which some values have other types, which mutated text seldom is. `data` is the seed."""
    random = Random(data)

    def vary(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: maybe_replace(each) for name, each in value.items()}
        return [maybe_replace(each) for each in value] if isinstance(value, list) else value

    def maybe_replace(value: Any) -> Any:
        return random.choice(_ODD_VALUES) if random.random() < 0.15 else vary(value)

    sample = random.choice((*_SAMPLES, etcd.AuthenticateRequest(name="a"), etcd.MoveLeaderRequest(targetID=1)))
    message = decode(json.dumps(vary(MessageToDict(sample))).encode(), type(sample))
    assert decode(_json(message), type(sample)) == message


# The services


def _on_node(use: Callable[[JsonNode, VirtualClock, bytes], Awaitable[None]], data: bytes) -> None:
    """Run a case on a new node, and check that the node is unharmed."""

    async def case() -> None:
        node = JsonNode(clock, prefix=b"etcd/")
        run = {method.path.rpartition("/")[2]: method.run for method in node.api.methods}
        await run["LeaseGrant"](etcd.LeaseGrantRequest(ID=1, TTL=60), EtcdRpc())
        puts = [{"request_put": {"key": key, "value": b"v", "lease": 1}} for key in (b"k", b"key 1", b"e/1")]
        await run["Txn"](etcd.TxnRequest(success=puts), EtcdRpc())
        await run["Put"](_PUT, EtcdRpc())
        await use(node, clock, data)
        await clock.sleep(WAIT_S)
        assert len(asyncio.all_tasks()) == 1, "a task has outlived its request"
        await run["Range"](etcd.RangeRequest(**_ALL), EtcdRpc())

    runner, clock = virtual_runner()
    with _no_logged_errors(), runner:
        runner.run(case())


@contextmanager
def _no_logged_errors() -> Iterator[None]:
    """Raise the first exception that the gateway or the event loop has caught and logged."""
    records: list[logging.LogRecord] = []
    loggers = [logging.getLogger(name) for name in ("ostraka.etcd", "asyncio")]
    for logger in loggers:
        logger.addFilter(records.append)  # type: ignore[arg-type]  # A result of None drops the record.
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeFilter(records.append)  # type: ignore[arg-type]
    for record in records:
        if record.levelno >= logging.ERROR:
            raise AssertionError(record.getMessage()) from (record.exc_info[1] if record.exc_info else None)


def _alarm(data: bytes) -> None:
    """Store an alarm that another node has forwarded to the leader of the system group."""
    runner, clock = virtual_runner()

    async def store() -> None:
        parts = Mock()
        parts.status.serving().control.alarms = EtcdAlarms(SteppedNode(clock).groups[SYSTEM_GROUP], clock)
        response = await Dispatcher(parts).serve_peer(SET_ALARM.path, data, WAIT_S)
        assert SetAlarmResponse.FromString(response).slot

    with runner:
        runner.run(store())


class _Context:
    """The part of `grpc.aio.ServicerContext` that etcd's gRPC port uses."""

    def __init__(self) -> None:
        self.when_done: list[Callable[[object], None]] = []
        self.add_done_callback = self.when_done.append

    def time_remaining(self) -> None:
        return None

    def invocation_metadata(self) -> tuple[()]:
        return ()

    async def write(self, response: Message) -> None:
        assert decode(_json(response), type(response)) == response

    async def abort(self, code: Status, message: str) -> NoReturn:
        assert message and code not in (Status.OK, Status.INTERNAL)
        raise EtcdError(code.value, message)


async def _call(method: Method, node: JsonNode, clock: VirtualClock, data: bytes) -> None:
    """Make one call through the gRPC port's handler. A stream gets the request twice."""
    handler = etcd_handlers(node.api)[method.path]
    parsed, context = lenient(handler.parse)(data), _Context()

    async def twice() -> AsyncIterator[Any]:
        yield parsed
        yield parsed

    with suppress(EtcdError, TimeoutError), acting_as(node.caller(None)):
        async with time_limit(clock, WAIT_S):
            if method.streams_requests:
                await handler.run(twice(), context)
            elif isinstance(parsed, Malformed):
                pass  # The interceptor rejects it.
            elif method.streams_responses:
                await handler.run(parsed, context)
            else:
                await context.write(await handler.run(parsed, context))
    for callback in context.when_done:
        callback(context)


async def _connection(node: JsonNode, clock: VirtualClock, data: bytes) -> None:
    """Send bytes in two pieces, wait, and close the connection."""
    client, middle = node.connect(), len(data) // 2
    client.send(data[:middle])
    await turns(3)
    client.send(data[middle:])
    await clock.sleep(WAIT_S)
    client.disconnect()
    received = await client.received.read()
    assert not received or received.startswith(b"HTTP/1.1 ")
