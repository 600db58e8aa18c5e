"""etcd's lock service. `waiters.py` describes its keys."""

from __future__ import annotations

from ostraka_server.api.etcd.keyspace import Rpc
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.waiters import Waiters
from ostraka_server.wire import etcd_pb2 as etcd


class LockService:
    """Implements etcd's Lock service."""

    def __init__(self, kv: KvService, waiters: Waiters) -> None:
        self._kv = kv
        self._waiters = waiters

    async def lock(self, request: etcd.LockRequest, rpc: Rpc) -> etcd.LockResponse:
        """Wait for a lock, and return the key that exists for as long as the caller holds it."""
        header, kv = await self._waiters.acquire(request.name, request.lease, b"", rpc)
        return etcd.LockResponse(header=header, key=kv.key)

    async def unlock(self, request: etcd.UnlockRequest, rpc: Rpc) -> etcd.HeaderResponse:
        """Release a lock by deleting its key."""
        response = await self._kv.delete_range(etcd.DeleteRangeRequest(key=request.key), rpc)
        return etcd.HeaderResponse(header=response.header)
