"""Reads what a backup needs from a cluster, apart from the keys and changes that the client's own methods return.

A *cut* is a position, with one revision for each shard, that contains no partial cross-shard transaction.

Example:
    async with held_cut(client) as hold:
        source = await describe(client)
        async for page in leases(client):
            ...
        async for kv in client.range(revision=hold.cut):
            ...
    await record_backup(client, source.time_ms)

`describe_node`, `node_rows` and `node_leases` read one node instead, and need no quorum. The client's timeout applies
to each request. Shards are visited concurrently. Each response names the end of its shard, so a split cannot hide one.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from math import ceil
from typing import Final, NamedTuple

from google.protobuf.message import Message

from ostraka._core.routing.endpoints import checked
from ostraka._core.state.base import core_of
from ostraka._protocol.key_ranges import SMALLEST_KEY, next_key
from ostraka._protocol.row_hash import RowFields
from ostraka._protocol.scatter import scatter
from ostraka._transport import DESCRIBE_CLUSTER, RECORD_BACKUP, RECORD_JOB, Method
from ostraka.backup._hold import Hold, held_cut, shard_starts, visit_shards
from ostraka.errors import InvalidRequest, NotUpgraded, Unsupported
from ostraka.v1 import backup_pb2 as pb
from ostraka.v1.exchange_pb2 import Command
lazy from ostraka.aio import Client

__all__ = [
    "Hold",
    "LeaseFields",
    "Source",
    "SourceShard",
    "describe",
    "describe_node",
    "floor_of_appends",
    "forget_job",
    "held_cut",
    "leases",
    "node_leases",
    "node_rows",
    "record_backup",
]

DESCRIBE_NODE: Final = Method("/ostraka.v1.Backup/DescribeNode", pb.DescribeClusterResponse)
READ_REPLICA: Final = Method("/ostraka.v1.Backup/ReadReplica", pb.ReadReplicaResponse)
READ_REPLICA_STORAGE: Final = Method("/ostraka.v1.Backup/ReadReplicaStorage", pb.ReadReplicaStorageResponse)
READ_REPLICA_LEASES: Final = Method("/ostraka.v1.Backup/ReadReplicaLeases", pb.ExportLeasesResponse)

type LeaseFields = tuple[int, int, int, bool, str]
"""A lease's id, its TTL and remaining time in milliseconds, whether it is the TTL of a key, and its owner."""


class SourceShard(NamedTuple):
    """The shard that holds the keys [start, end). The first one starts at b"\\0", and an empty `end` is unbounded."""

    shard: int
    start: bytes
    end: bytes
    revision: int
    """The shard's revision when it was described."""
    generation: int
    token_base: int
    """The shard's fencing tokens are `(generation << 44) + token_base + revision`. The base includes any floor."""
    leases: int
    """The number of leases in the shard, which is an upper bound for the number that is listed."""


@dataclass(frozen=True, slots=True)
class Source:
    """The description of a cluster that is being backed up."""

    cluster_id: str
    """The cluster's id as 16 hexadecimal digits."""
    cluster_name: str
    node: str
    """The name of the node that has responded."""
    time_ms: int
    """The Unix time on that node's clock."""
    recoveries: int
    """A number that increases with each recovery from the loss of a quorum."""
    shards: Sequence[SourceShard]
    """The shards in key order."""
    settings: dict[bytes, bytes]
    """The cluster settings. Their keys start with `settings/`."""
    missing: Sequence[tuple[bytes, bytes]] = ()
    """The key ranges [start, end) that `shards` does not cover. Only `describe_node` can report any."""

    def shard_of(self, key: bytes) -> SourceShard:
        """Return the shard that holds a key. Raises KeyError if the key is in a missing range."""
        for shard in self.shards:
            if _covers(shard, key or SMALLEST_KEY):
                return shard
        raise KeyError(key)


async def describe(client: Client) -> Source:
    """Return the cluster's identity, settings, shards and token parameters, from linearizable reads.

    Call it after taking a cut. Token parameters never decrease, so they then cover every token up to that cut.

    Raises:
        Retryable: The system group or a shard did not respond in time.
    """
    response = await _with_all_settings(partial(_describe_cluster, client))
    return _source(response, [_shard(description) for description in await _describe_shards(client)])


async def floor_of_appends(client: Client) -> int:
    """Return the token floor with which another cluster's appends continue after this one's, or 0 if it has had none.

    Raises:
        Retryable: A shard did not respond in time.
    """
    return max((description.floor_of_appends for description in await _describe_shards(client)), default=0)


async def _describe_shards(client: Client) -> list[pb.ShardDescription]:
    """Return the description of each shard, in key order."""
    descriptions = list[pb.ShardDescription]()

    async def describe_shard(start: bytes) -> bytes:
        reply = await core_of(client).query(Command(describe_shard=pb.DescribeShardRequest(key=start)), start)
        descriptions.append(reply.describe_shard.description)
        return reply.describe_shard.description.end

    await visit_shards(client, describe_shard)
    return sorted(descriptions, key=lambda description: description.start)


async def cluster_time_ms(client: Client) -> int:
    """Return the Unix time on the clock of a node. This also works while the cluster is closed for a restore."""
    return (await _describe_cluster(client, pb.DescribeClusterRequest())).unix_ms


async def leases(client: Client) -> AsyncIterator[list[LeaseFields]]:
    """Yield all leases in pages, without their keys. The time is linear, and the memory is one page for each shard.

    Every lease that exists throughout the listing is included. A key with a TTL has a lease of its own. A lease with
    keys in several shards occurs once for each sublease, and a split during the listing can repeat any lease. The lease
    of a lock is included only if it has keys.

    Raises:
        Retryable: A shard did not respond in time.
    """
    # For each shard that has more leases, by its first key: the cursor of its next page.
    cursors = dict.fromkeys(await shard_starts(client), 0)
    known_starts = set(cursors)

    async def read(start: bytes) -> pb.ExportLeasesResponse:
        request = pb.ExportLeasesRequest(key=start, after=cursors[start])
        return (await core_of(client).query(Command(export_leases=request), start)).export_leases

    while cursors:
        starts = list(cursors)
        pages = await scatter(read, cursors.keys)
        for start, page in zip(starts, pages, strict=True):
            if page.leases:
                yield _lease_fields(page)
            if page.next:
                cursors[start] = page.next
                continue

            # The shard is complete. If it ends at an unknown key, a split has created another shard there.
            del cursors[start]
            if page.end and page.end not in known_starts:
                known_starts.add(page.end)
                cursors[page.end] = 0


async def record_backup(client: Client, time_ms: int = 0, interval_s: float | None = None) -> None:
    """Set the metrics of the last backup on all nodes. The call is safe to repeat.

    Args:
        time_ms: The Unix time of the backup's latest cut. The default is the current time.
        interval_s: The time until the next cut, if the backup is continuous.

    Raises:
        Retryable, OutcomeUnknown: The system group did not respond in time.
    """
    core = core_of(client)
    job = pb.RecordJobRequest(
        unix_ms=time_ms, continuous=interval_s is not None, interval_ms=ceil(1000 * (interval_s or 0))
    )
    try:
        await core.call(RECORD_JOB, job, write=True)
    except NotUpgraded, Unsupported:  # A cluster of release 0.11 has one time for both kinds.
        await core.call(RECORD_BACKUP, pb.RecordBackupRequest(unix_ms=time_ms), write=True)


async def forget_job(client: Client, *, continuous: bool) -> None:
    """Make the cluster expect no further backups of one kind, until it records the next one."""
    await core_of(client).call(RECORD_JOB, pb.RecordJobRequest(continuous=continuous, forget=True), write=True)


async def describe_node(client: Client, endpoint: str) -> Source:
    """Describe what the node at `endpoint` ("host:port") has, which may be arbitrarily stale. No quorum is needed.

    Raises:
        OstrakaError: The node did not respond. The request is not retried.
    """
    response = await _with_all_settings(lambda request: _call_node(client, endpoint, DESCRIBE_NODE, request))
    shards, missing = _divide([_shard(replica) for replica in response.replicas])
    return _source(response, shards, missing)


async def node_rows(client: Client, endpoint: str, source: Source) -> AsyncIterator[list[RowFields]]:
    """Yield the rows of one node in pages, in key order. `source` is that node's result of `describe_node`.

    Each shard is read at its revision in `source`. These revisions do not form a cut.

    Raises:
        Compacted: A shard still has a leader, which has compacted that revision.
        OstrakaError: The node did not respond, or a replica was split or deleted during the read.
    """
    for shard in source.shards:
        request = pb.ReadReplicaRequest(shard=shard.shard, start=shard.start, end=shard.end, revision=shard.revision)
        while True:
            page = await _call_node(client, endpoint, READ_REPLICA, request)
            _check_node(page.header.cluster, page.header.node, endpoint, source)
            if page.kvs:
                yield [(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in page.kvs]
            if not page.more:
                break
            request.start = next_key(page.kvs[-1].key)


async def node_leases(client: Client, endpoint: str, source: Source) -> AsyncIterator[list[LeaseFields]]:
    """Yield the leases of one node in pages, like `leases`. `source` is that node's result of `describe_node`.

    Raises:
        OstrakaError: The node did not respond, or a replica was deleted during the read.
    """
    # A replica can serve several ranges, but its leases are read once.
    for shard in dict.fromkeys(part.shard for part in source.shards):
        request = pb.ReadReplicaLeasesRequest(shard=shard)
        while True:
            page = await _call_node(client, endpoint, READ_REPLICA_LEASES, request)
            _check_node(page.header.cluster, page.header.node, endpoint, source)
            if page.leases:
                yield _lease_fields(page)
            if not page.next:
                break
            request.after = page.next


async def _describe_cluster(client: Client, request: pb.DescribeClusterRequest) -> pb.DescribeClusterResponse:
    return await core_of(client).call(DESCRIBE_CLUSTER, request)


async def _call_node[Response: Message](
    client: Client, endpoint: str, method: Method[Response], request: Message
) -> Response:
    core = core_of(client)
    return await core.caller.call_node(checked(endpoint), method, request, timeout=core.timeout)


def _check_node(cluster: int, node: str, endpoint: str, source: Source) -> None:
    if (f"{cluster:016x}", node) != (source.cluster_id, source.node):
        raise InvalidRequest(
            f"{endpoint} first led to node {source.node}, and now leads to another node: use the address of one node"
        )


async def _with_all_settings(
    read: Callable[[pb.DescribeClusterRequest], Awaitable[pb.DescribeClusterResponse]],
) -> pb.DescribeClusterResponse:
    """Return a description with all pages of its settings. Start again if the system group changes in between."""
    whole = await read(pb.DescribeClusterRequest())
    while whole.more:
        page = await read(pb.DescribeClusterRequest(after=whole.settings[-1].key))
        if page.header.revision == whole.header.revision:
            whole.settings.extend(page.settings)
            whole.more = page.more
        else:
            whole = await read(pb.DescribeClusterRequest())
    return whole


def _divide(replicas: Sequence[SourceShard]) -> tuple[list[SourceShard], list[tuple[bytes, bytes]]]:
    """Divide the key space into the ranges to read from each replica, and the ranges that no replica has.

    A replica that has not applied a split overlaps its child shard. The child, which starts later, is the newer one.
    """
    bounds = {bound for replica in replicas for bound in (replica.start, replica.end) if bound}
    starts = sorted({SMALLEST_KEY, *bounds})

    shards = list[SourceShard]()
    missing = list[tuple[bytes, bytes]]()
    for start, end in pairwise([*starts, b""]):
        covering = [replica for replica in replicas if _covers(replica, start)]
        if covering:
            newest = max(covering, key=lambda replica: replica.start)
            shards.append(newest._replace(start=start, end=end))
        else:
            missing.append((start, end))
    return shards, missing


def _covers(shard: SourceShard, key: bytes) -> bool:
    return shard.start <= key and (not shard.end or key < shard.end)


def _shard(wire: pb.ShardDescription) -> SourceShard:
    start = wire.start or SMALLEST_KEY
    return SourceShard(wire.shard, start, wire.end, wire.revision, wire.generation, wire.token_base, wire.leases)


def _source(
    response: pb.DescribeClusterResponse, shards: Sequence[SourceShard], missing: Sequence[tuple[bytes, bytes]] = ()
) -> Source:
    return Source(
        cluster_id=f"{response.header.cluster:016x}",
        cluster_name=response.name,
        node=response.header.node,
        time_ms=response.unix_ms,
        recoveries=response.recoveries,
        shards=tuple(shards),
        settings={kv.key: kv.value for kv in response.settings},
        missing=tuple(missing),
    )


def _lease_fields(page: pb.ExportLeasesResponse) -> list[LeaseFields]:
    return list(zip(page.leases, page.ttl_ms, page.remaining_ms, page.of_key, page.owners, strict=True))
