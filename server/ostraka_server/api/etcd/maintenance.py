"""etcd's Maintenance service, except for alarms. It describes the shard that holds etcd's keys."""

from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from ostraka._transport import HASH_RANGE, TRANSFER_LEADER
from ostraka.v1.check_pb2 import HashRangeRequest, HashRangeResponse
from ostraka.v1.cluster_pb2 import TransferLeaderRequest
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.alarms import AlarmService
from ostraka_server.api.etcd.errors import EtcdError, Known
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, member_id
from ostraka_server.api.etcd.members import Members
from ostraka_server.api.etcd.serializable import catch_up
from ostraka_server.replica.calls.call import NODE, acting_as
from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.replica.disk.directory.disk_reserve import DiskReserve
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.membership_pb2 import Notice

DB_BYTES_MIN: Final = 4096
"""The size that `Status` reports if it knows no replica's size. It is one page."""

REVISION_TIMEOUT_S: Final = 1.0
"""How long `Status` waits for another node's replica to report its revision."""


class _Hash(NamedTuple):
    value: int
    revision: int


def minor_release(version: str) -> str:
    """Return a version without its patch number, such as 3.6.0. etcd's cluster and storage versions have this form."""
    return f"{version.rpartition('.')[0]}.0"


def quota_bytes(store_bytes: int, reserve: DiskReserve) -> int:
    """Return the size of a local store at which the disk would reach its reserve, if nothing else were to grow."""
    return store_bytes + max(0, reserve.free_bytes - reserve.needed_bytes)


class MaintenanceService:
    """Implements `etcdserverpb.Maintenance`. Every method also works on a node without a replica of the shard."""

    def __init__(
        self,
        keyspace: Keyspace,
        members: Members,
        alarms: AlarmService,
        status: NodeStatus,
        admin: Dispatcher,
        version: str,
    ) -> None:
        self._keyspace = keyspace
        self._members = members
        self._alarms = alarms
        self._status = status
        self._admin = admin
        self._version = version
        self._latest_header = etcd.ResponseHeader()
        """The header with the highest revision that `_header` has read."""

    async def status(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.StatusResponse:
        """Describe this node's replica of the shard, or else the most advanced one. This needs no leader."""
        header = await self._header(rpc)
        shard = self._keyspace.shard
        serving = self._status.serving()
        replicas = self._members.replicas()
        leader = None if serving is None else serving.replicas.local.table.leader_of(shard)

        hosted = None if serving is None else serving.replicas.hosted.get(shard)
        if serving is not None and hosted is not None and hosted.group.serves_reads:
            decided = hosted.group.replica.decided_through
            applied = hosted.group.machine.applied_slot
            replica = Notice(decided_through=decided, applied_slot=applied, store_bytes=hosted.store_bytes)
            quota = quota_bytes(replica.store_bytes, serving.replicas.reserve)
        elif replicas:
            node = max(replicas, key=lambda name: replicas[name].applied_slot)
            replica = replicas[node]
            quota = replica.store_bytes + self._members.free_bytes(node)
        else:
            replica = Notice()
            quota = 0

        errors = [] if leader else [Known.NO_LEADER.message]
        errors += self._alarms.descriptions()

        # etcd never reports an empty database, and etcdctl 3.6 divides by its size.
        store_bytes = max(replica.store_bytes, DB_BYTES_MIN)
        return etcd.StatusResponse(
            header=header,
            version=self._version,
            storageVersion=minor_release(self._version),
            downgradeInfo=etcd.DowngradeInfo(enabled=False),
            dbSize=store_bytes,
            dbSizeInUse=store_bytes,
            dbSizeQuota=max(quota, store_bytes),
            leader=member_id(leader) if leader else 0,
            raftIndex=replica.decided_through,
            raftAppliedIndex=replica.applied_slot,
            raftTerm=header.raft_term,
            errors=errors,
        )

    async def _header(self, rpc: EtcdRpc) -> etcd.ResponseHeader:
        """Return a header with the revision of any replica, or with the last known one if no replica responds."""
        keyspace = self._keyspace
        reported_before = keyspace.reported_revision
        rpc = replace(rpc, deadline=min(rpc.deadline, keyspace.clock.now() + REVISION_TIMEOUT_S))
        try:
            with acting_as(NODE):
                current = await keyspace.current_header(rpc, serializable=True)
            if current.revision < reported_before:  # The replica is behind an earlier response of this node.
                current.revision = await catch_up(keyspace, rpc) or current.revision
        except EtcdError as error:
            if rpc.requires_leader or error.reason == Reason.SHUTTING_DOWN:
                raise
        else:
            self._latest_header = max(current, self._latest_header, key=lambda header: header.revision)
        return self._members.header(self._latest_header)

    async def defragment(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Do nothing, because the store reuses its free pages without being asked."""
        return etcd.HeaderResponse(header=await self._header(rpc))

    async def hash(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.HashResponse:
        """Hash the current keys and values."""
        value, _ = await self._hash_at(revision=0, rpc=rpc)
        return etcd.HashResponse(header=await self._header(rpc), hash=value)

    async def hash_kv(self, request: etcd.HashKVRequest, rpc: EtcdRpc) -> etcd.HashKVResponse:
        """Hash the keys and values as of a revision. Replicas that agree return the same hash for the same revision."""
        value, revision = await self._hash_at(max(request.revision, 0), rpc)
        compacted = await self._compaction_revision(rpc)
        return etcd.HashKVResponse(
            header=await self._header(rpc), hash=value, compact_revision=compacted, hash_revision=revision
        )

    async def _hash_at(self, revision: int, rpc: EtcdRpc) -> _Hash:
        """Return the low 32 bits of the shard's row hash, and its revision. A `revision` of 0 means the current one.

        The hash covers the rows at that revision, and no history.
        """
        request = HashRangeRequest(shard=self._keyspace.shard, revision=revision, linearizable=True)
        total = 0
        while True:
            page = await self._keyspace.retry(partial(self._hash_page, request), rpc, idempotent=True)
            total += int.from_bytes(page.hash)
            if not page.more:
                return _Hash(total % (1 << 32), page.revision)
            request.start = page.end
            request.revision = page.revision

    async def _hash_page(self, request: HashRangeRequest, timeout_s: float) -> HashRangeResponse | Reply:
        return await as_reply(self._admin.call(HASH_RANGE.path, request, timeout_s))

    async def _compaction_revision(self, rpc: EtcdRpc) -> int:
        """Return the revision up to which the history was compacted, or -1 if nothing has been compacted.

        This reads at revision 1, because the error for a compacted revision contains the compaction revision.
        """
        oldest = RangeRequest(key=self._keyspace.routing_key, revision=1, count_only=True)
        try:
            await self._keyspace.execute(Command(range=oldest), rpc, caller=NODE)
        except EtcdError as error:
            if error.reply is not None and error.reason == Reason.COMPACTED:
                return error.reply.error.detail.compact_revision
            if error.reason != Reason.FUTURE_REVISION:
                raise
        return -1

    async def move_leader(self, request: etcd.MoveLeaderRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Make a node the leader of the shard. Unlike in etcd, any node accepts the request.

        The leader balancer may later move the leadership again.
        """
        target = self._members.with_id(request.targetID)
        if target is None:
            raise Known.BAD_TRANSFEREE.error()
        try:
            await self._keyspace.retry(partial(self._transfer, target.name), rpc, idempotent=True)
        except EtcdError as error:
            if error.reason == Reason.NO_SUCH_NODE:
                raise Known.BAD_TRANSFEREE.error(error.reply) from None
            raise
        return etcd.HeaderResponse(header=await self._header(rpc))

    async def _transfer(self, node: str, timeout_s: float) -> object:
        request = TransferLeaderRequest(shard=self._keyspace.shard, node=node)
        return await as_reply(self._admin.call(TRANSFER_LEADER.path, request, timeout_s))
