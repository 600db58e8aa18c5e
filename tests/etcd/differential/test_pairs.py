"""Next to a misbehaving client, a healthy one gets the same results from a node as from etcd.

The nodes have small pools, so that each misbehavior exhausts one of them with little data.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from hashlib import sha256
from typing import Any, NamedTuple

import pytest
from google.protobuf.message import Message

from ostraka._util.clock import BootClock, time_limit
from ostraka.errors import Status
from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.connection import METHODS, TIMEOUT_S, Connection
from tests.etcd.servers import running_ostraka
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import Http2Client, connect, message

pytestmark = pytest.mark.long

MIB = 1 << 20
SMALL_POOLS = {"OSTRAKA_LIMITS_UNSENT_BYTES_MAX": str(4 * MIB), "OSTRAKA_ETCD_RESPONSE_BYTES_MAX": str(4 * MIB)}

VALUE_BYTES = 500_000
KEYS = [b"pairs/data/%d" % number for number in range(6)]
EVERYTHING = pb.RangeRequest(key=b"pairs/data/", range_end=b"pairs/data0")
"""Its response exceeds a native page, and therefore uses a pool for large responses."""
NOISY_KEY = b"pairs/noisy"
UNLIMITED = 1 << 30


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a node."""
    with running_ostraka(tmp_path_factory.mktemp("pairs"), **SMALL_POOLS) as cluster:
        yield cluster.with_replica


async def start(client: Http2Client, method: str, request: Message, window: int = UNLIMITED) -> int:
    """Send a request, and allow `window` bytes of its responses. The streams of all clients start without a window."""
    stream = client.start(METHODS[method][0])
    if window:
        client.grant(stream, window)
    await client.send_body(stream, message(request.SerializeToString()), end=method not in ("Watch", "LeaseKeepAlive"))
    return stream


async def result(client: Http2Client, method: str, stream: int, index: int = 0) -> Any:
    """Return one response of an RPC, which must not fail."""
    response = client.responses[stream]
    is_stream = method in ("Watch", "LeaseKeepAlive")
    await client.until(lambda: response.has_ended or (is_stream and len(response.messages) > index))
    assert response.status == (None if is_stream else 0), (method, response.status, response.reset, response.details)
    return METHODS[method][1].FromString(response.messages[index])


async def call(client: Http2Client, method: str, request: Message) -> Any:
    return await result(client, method, await start(client, method, request))


def digest(rows: Any) -> list[tuple[bytes, str]]:
    return [(row.key, sha256(row.value).hexdigest()) for row in rows]


async def healthy_program(client: Http2Client) -> list[object]:
    """Read, write, watch and renew concurrently, and return what does not depend on the server."""
    lease = (await call(client, "LeaseGrant", pb.LeaseGrantRequest(TTL=600))).ID
    watch = await start(client, "Watch", pb.WatchRequest(create_request={"key": KEYS[0]}))
    assert (await result(client, "Watch", watch)).created

    reads = [await start(client, "Range", pb.RangeRequest(key=key)) for key in 4 * KEYS]
    seen: list[object] = [digest((await result(client, "Range", each)).kvs) for each in reads]
    puts = [pb.PutRequest(key=key, value=key.ljust(VALUE_BYTES), prev_kv=True) for key in KEYS]
    writes = [await start(client, "Put", put) for put in puts]
    seen += [digest([(await result(client, "Put", each)).prev_kv]) for each in writes]

    seen.append(digest((await call(client, "Range", EVERYTHING)).kvs))
    seen.append(digest(each.kv for each in (await result(client, "Watch", watch, 1)).events))
    seen.append((await call(client, "LeaseKeepAlive", pb.LeaseId(ID=lease))).TTL)
    await call(client, "LeaseRevoke", pb.LeaseId(ID=lease))
    return seen


# Each misbehavior returns the unary RPCs that it has left unread.


async def unread_watches(client: Http2Client) -> list[int]:
    request = pb.WatchRequest(create_request={"key": NOISY_KEY})
    for stream in [await start(client, "Watch", request, 1000) for _ in range(20)]:
        assert (await result(client, "Watch", stream)).created
    for _ in range(2):
        await call(client, "Put", pb.PutRequest(key=NOISY_KEY, value=bytes(VALUE_BYTES)))
    return []


async def unread_reads(client: Http2Client) -> list[int]:
    return [await start(client, "Range", pb.RangeRequest(key=NOISY_KEY), 0) for _ in range(12)]


async def unread_ranges(client: Http2Client) -> list[int]:
    return [await start(client, "Range", EVERYTHING, 0) for _ in range(7)]


async def unread_writes(client: Http2Client) -> list[int]:
    operations = [{"request_range": {"key": NOISY_KEY}}, {"request_put": {"key": NOISY_KEY + b"/written"}}]
    return [await start(client, "Txn", pb.TxnRequest(success=operations), 0) for _ in range(12)]


async def unread_socket(client: Http2Client) -> list[int]:
    return [await start(client, "Range", pb.RangeRequest(key=NOISY_KEY)) for _ in range(40)]


async def incomplete_requests(client: Http2Client) -> list[int]:
    for _ in range(50):
        client.send_data(client.start(METHODS["Put"][0]), message(bytes(MIB))[:100])
    return []


async def large_headers(client: Http2Client) -> list[int]:
    stream = client.start(METHODS["Range"][0], [("baggage", "x" * 60_000)])
    client.grant(stream, UNLIMITED)
    await client.send_body(stream, message(pb.RangeRequest(key=b"absent").SerializeToString()))
    await client.response(stream)
    return []


class Pair(NamedTuple):
    misbehave: Callable[[Http2Client], Awaitable[list[int]]]
    shares_connection: bool
    """Whether both clients use one connection, as they do behind a proxy."""


_OF_STREAMS = unread_watches, unread_reads, unread_ranges, unread_writes, incomplete_requests, large_headers
PAIRS = [*(Pair(each, shares) for each in _OF_STREAMS for shares in (False, True)), Pair(unread_socket, False)]


async def run_pair(address: str, pair: Pair) -> tuple[list[object], set[int | None]]:
    """Return the results of the healthy client, and the statuses that the other one gets when it reads again."""
    settings = {h2.INITIAL_WINDOW_SIZE: 0}
    async with (
        time_limit(BootClock(), TIMEOUT_S),
        connect(address, settings) as healthy,
        connect(address, settings) as other,
    ):
        for client in healthy, other:
            client.opens_windows = False
            client.grant(0, UNLIMITED)
        for key in (*KEYS, NOISY_KEY):
            await call(healthy, "Put", pb.PutRequest(key=key, value=key.rjust(VALUE_BYTES)))

        culprit = healthy if pair.shares_connection else other
        unread = await pair.misbehave(culprit)
        seen = await healthy_program(healthy)

        for stream in unread:
            culprit.grant(stream, 4 * MIB)
        return seen, {(await culprit.response(stream)).status for stream in unread}


@pytest.mark.parametrize("pair", PAIRS, ids=lambda pair: pair.misbehave.__name__ + "-shared" * pair.shares_connection)
def test_a_healthy_client_is_served_as_by_etcd(real_etcd: Connection, node: str, pair: Pair) -> None:
    expected, statuses = asyncio.run(run_pair(real_etcd.address, pair))
    assert statuses <= {0}

    seen, statuses = asyncio.run(run_pair(node, pair))
    assert seen == expected
    assert statuses <= {0, Status.UNAVAILABLE}, "unlike etcd, a node may end a stalled stream, but not reject it"
