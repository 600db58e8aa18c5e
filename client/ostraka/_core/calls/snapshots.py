"""Sends the reads that return or take a position, and rejects a position of another cluster.

The client compares the ids itself, because Exchange neither checks the id of a position nor returns one. It does so
after the response, because a client may not know its cluster before that, and can move to another one during the call.
"""

from collections.abc import Awaitable, Collection, Sequence

from ostraka._core.calls.caller import ClusterCaller
from ostraka._protocol.codec import position_range
from ostraka._protocol.feed.cursor import check_same_cluster
from ostraka._protocol.position import Position
from ostraka._protocol.snapshots import snapshot_command
from ostraka.errors import ClientClosed, OstrakaError
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Command, Reply


async def read_checking_cluster(clusters: Collection[int], caller: ClusterCaller, read: Awaitable[Reply]) -> Reply:
    """Return the reply to a read at positions of `clusters`. Raises Compacted if another cluster has responded."""
    try:
        reply = await read
    except ClientClosed:
        raise
    except OstrakaError:
        check_same_cluster(clusters, caller.cluster)  # Another cluster rejects the revisions for a misleading reason.
        raise

    response = reply.get if reply.HasField("get") else reply.range
    check_same_cluster(clusters, response.header.cluster)
    return reply


async def check_cluster(clusters: Collection[int], caller: ClusterCaller, key: bytes, timeout: float) -> None:
    """Raise Compacted unless the client uses `clusters`. Call it before a request that may write."""
    known = (cluster for cluster in clusters if cluster)  # A position has the id 0 if its cluster is unknown.
    if any(cluster != caller.cluster for cluster in known):
        # The client's own id may be unknown or outdated. This read returns no keys, and only reveals the current id.
        command = Command(range=kv_pb2.RangeRequest(key=key, count_only=True, without_count=True))
        await read_checking_cluster(clusters, caller, caller.read(command.SerializeToString(), key, timeout=timeout))


async def read_range(caller: ClusterCaller, request: kv_pb2.RangeRequest, timeout: float) -> kv_pb2.RangeResponse:
    """Read one page of a range."""
    command = Command(range=request)
    if request.HasField("position"):
        command.range.position.cluster = 0  # The node does not check the id. The client does that below.
    elif request.range_end and not request.revision:  # The node may choose a snapshot.
        command.range.takes_ahead = True

    key = request.key
    if request.sort_order == kv_pb2.DESCENDING and request.sort_target == kv_pb2.BY_KEY:
        key = caller.router.last_key_of(*position_range(request))  # The page begins in that shard.
    if request.unconfirmed:
        read = caller.read_at_leader(command.SerializeToString(), key, timeout=timeout)
    else:
        read = caller.read(command.SerializeToString(), key, timeout=timeout, is_small=False)
    reply = await read_checking_cluster((request.position.cluster,), caller, read)
    return reply.range


async def take_snapshot(
    caller: ClusterCaller, ranges: Sequence[tuple[bytes, bytes | None]], timeout: float, at_unix_ms: int = 0
) -> Position:
    """Return the position of a snapshot of ascending ranges."""
    command = snapshot_command(ranges, at_unix_ms, takes_ahead=True).SerializeToString()
    response = (await caller.read(command, ranges[0][0], timeout=timeout, is_small=False)).snapshot
    response.position.cluster = response.header.cluster
    return Position(response.position)


async def read_atomically(caller: ClusterCaller, request: kv_pb2.RangeRequest, timeout: float) -> kv_pb2.RangeResponse:
    """Read a range of several shards atomically."""
    command = Command(txn=kv_pb2.TxnRequest(then=[kv_pb2.Operation(range=request)]))
    reply = await caller.call(command.SerializeToString(), request.key, write=False, timeout=timeout)
    response = reply.txn.responses[0].range
    response.header.cluster = reply.txn.header.cluster
    return response
