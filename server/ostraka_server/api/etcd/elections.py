"""etcd's election service. The leader is the owner of a queue (`waiters.py`), and publishes a value in its key."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

from ostraka.v1.common_pb2 import COMPACTED
from ostraka.v1.watch_pb2 import ChangesRequest, Event
from ostraka_server.api.etcd.changes import ChangeReader
from ostraka_server.api.etcd.errors import EtcdError, RecipeFailure, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.api.etcd.waiters import Waiters, if_created_at, queue_of, recipe_errors
from ostraka_server.replica.calls.call import current_caller
from ostraka_server.rules.commands.table import CHANGES
from ostraka_server.wire import etcd_pb2 as etcd


class ElectionService:
    """Implements etcd's Election service."""

    def __init__(self, keyspace: Keyspace, kv: KvService, waiters: Waiters) -> None:
        self._keyspace = keyspace
        self._kv = kv
        self._waiters = waiters

    async def campaign(self, request: etcd.CampaignRequest, rpc: EtcdRpc) -> etcd.CampaignResponse:
        """Wait to become the leader."""
        with recipe_errors():
            owner = await self._waiters.acquire(request.name, request.lease, request.value, rpc)
        kv = owner.kv
        leader = etcd.LeaderKey(name=request.name, key=kv.key, rev=kv.create_revision, lease=kv.lease)
        return etcd.CampaignResponse(header=owner.joined, leader=leader)

    async def proclaim(self, request: etcd.ProclaimRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Replace the leader's value, unless its leadership has ended."""
        leader = _leader_in(request)
        put = etcd.RequestOp(request_put=etcd.PutRequest(key=leader.key, value=request.value, lease=leader.lease))
        with recipe_errors():
            response = whole(await self._kv.txn(if_created_at(leader.key, leader.rev, put), rpc))
        if not response.succeeded:
            raise RecipeFailure.NOT_LEADER.error()
        return etcd.HeaderResponse(header=response.header)

    async def resign(self, request: etcd.ResignRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """End a leadership. This also succeeds if it has ended already."""
        leader = _leader_in(request)
        delete = etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=leader.key))
        with recipe_errors():
            response = whole(await self._kv.txn(if_created_at(leader.key, leader.rev, delete), rpc))
        return etcd.HeaderResponse(header=response.header)

    async def leader(self, request: etcd.LeaderRequest, rpc: EtcdRpc) -> etcd.LeaderResponse:
        """Return the current leader's key and value."""
        response = whole(await self._kv.range(queue_of(request.name), rpc))
        if not response.kvs:
            raise RecipeFailure.NO_LEADER.error()
        return etcd.LeaderResponse(header=response.header, kv=response.kvs[0])

    async def observe(self, request: etcd.LeaderRequest, rpc: EtcdRpc) -> AsyncGenerator[etcd.LeaderResponse]:
        """Yield the current leader, each value that it proclaims, and then its successors in the same way."""
        queue = queue_of(request.name)
        caller = current_caller()
        last_sent = etcd.KeyValue()
        key, range_end = self._keyspace.range(queue.key, queue.range_end)
        # `_follow_leader` ends when its leader's key is deleted, and each iteration then follows the next leader.
        while True:
            try:
                async with aclosing(self._follow_leader(queue, rpc)) as responses:
                    async for response in responses:
                        # The caller may have lost its permission since the stream began.
                        denial = caller.recheck(CHANGES, ChangesRequest(key=key, range_end=range_end))
                        if denial is not None:
                            raise from_reply(denial)
                        if response.kv != last_sent:  # After a compaction, the same leader is read again.
                            last_sent = response.kv
                            yield response
            except EtcdError as error:
                if error.reason != COMPACTED:
                    raise

    async def _follow_leader(self, queue: etcd.RangeRequest, rpc: EtcdRpc) -> AsyncGenerator[etcd.LeaderResponse]:
        """Wait for a leader, and yield its values until its key is deleted."""
        keyspace = self._keyspace
        reader = ChangeReader(keyspace, rpc)
        current = whole(await self._waiters.retry(partial(self._kv.range, queue), rpc))
        request = ChangesRequest(after=current.header.revision, continuing=True)
        request.key, request.range_end = keyspace.range(queue.key, queue.range_end)

        leader_key = None
        if current.kvs:
            leader_key = keyspace.key(current.kvs[0].key)
            yield etcd.LeaderResponse(header=current.header, kv=current.kvs[0])

        while True:
            changes = await reader.changes(request)
            for event in changes.events:
                if leader_key is None:  # The first key in an empty queue is its owner.
                    leader_key = event.kv.key
                if event.kv.key != leader_key:
                    continue
                if event.kind == Event.DELETE:
                    return
                response = etcd.LeaderResponse(header=keyspace.header(changes.header))
                response.header.revision = event.kv.mod_revision
                keyspace.fill_kv(response.kv, event.kv)
                yield response
            request.after = changes.through
            request.from_key = changes.next_key


def _leader_in(request: etcd.ProclaimRequest | etcd.ResignRequest) -> etcd.LeaderKey:
    if not request.HasField("leader"):
        raise RecipeFailure.LEADER_MISSING.error()
    return request.leader
