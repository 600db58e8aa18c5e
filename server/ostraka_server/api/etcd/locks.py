"""etcd's lock service. `waiters.py` describes its keys."""

from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.api.etcd.waiters import Waiters, recipe_errors
from ostraka_server.wire import etcd_pb2 as etcd


class LockService:
    """Implements etcd's Lock service."""

    def __init__(self, kv: KvService, waiters: Waiters) -> None:
        self._kv = kv
        self._waiters = waiters

    async def lock(self, request: etcd.LockRequest, rpc: EtcdRpc) -> etcd.LockResponse:
        """Wait for a lock, and return the key that exists for as long as the caller holds it."""
        with recipe_errors():
            owner = await self._waiters.acquire(request.name, request.lease, b"", rpc)
        return etcd.LockResponse(header=owner.acquired, key=owner.kv.key)

    async def unlock(self, request: etcd.UnlockRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Release a lock by deleting its key."""
        with recipe_errors():
            response = whole(await self._kv.delete_range(etcd.DeleteRangeRequest(key=request.key), rpc))
        return etcd.HeaderResponse(header=response.header)
