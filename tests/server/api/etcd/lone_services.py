"""etcd's KV and Lease services on a single in-memory node."""

from collections.abc import AsyncIterator, Awaitable, Iterable
from random import Random
from typing import Any

import pytest

from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdLimits, EtcdRpc, Keyspace
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.api.etcd.leases import LeaseService
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.node.stepped import SteppedNode

ALL = {"key": b"\0", "range_end": b"\0"}


class Services:
    """Calls the services with the fields of a request as keyword arguments, and records the native commands."""

    def __init__(
        self, clock: Clock, prefix: bytes | None = b"a/", node: SteppedNode | None = None, **limits: int
    ) -> None:
        self.node = node or SteppedNode(clock)
        self.keyspace = Keyspace(
            self.node.gateway,
            node="n1",
            prefix=lambda: prefix,
            limits=EtcdLimits(**limits),
            clock=clock,
            random=Random(1),
        )
        self.kv, self.leases = KvService(self.keyspace), LeaseService(self.keyspace)
        self.commands: list[str] = []
        """The kind of each command that has reached the gateway."""
        self.rejections: list[Reply] = []
        """The replies to the next commands, which are not executed."""
        self.lost_replies: list[Reply] = []
        """The replies to the next commands, which are executed nevertheless."""
        self._submit, self.node.gateway.submit = self.node.gateway.submit, self._intercept

    def _intercept(self, command: bytes, timeout_ms: int, on_reply: Any, **options: Any) -> Any:
        self.commands.append(Command.FromString(command).WhichOneof("request"))
        if self.rejections:
            return on_reply(self.rejections.pop(0))
        if self.lost_replies:
            replacement = self.lost_replies.pop(0)
            return self._submit(command, timeout_ms, lambda _: on_reply(replacement), **options)
        return self._submit(command, timeout_ms, on_reply, **options)

    async def put(self, key: bytes, value: bytes = b"", **fields: Any) -> etcd.PutResponse:
        return await self.kv.put(etcd.PutRequest(key=key, value=value, **fields), EtcdRpc())

    async def range(self, key: bytes, **fields: Any) -> etcd.RangeResponse:
        return whole(await self.kv.range(etcd.RangeRequest(key=key, **fields), EtcdRpc()))

    async def keys(self, key: bytes, **fields: Any) -> list[bytes]:
        return [each.key for each in (await self.range(key, **fields)).kvs]

    async def delete(self, key: bytes, **fields: Any) -> etcd.DeleteRangeResponse:
        return whole(await self.kv.delete_range(etcd.DeleteRangeRequest(key=key, **fields), EtcdRpc()))

    async def txn(self, **fields: Any) -> etcd.TxnResponse:
        return whole(await self.kv.txn(etcd.TxnRequest(**fields), EtcdRpc()))

    async def compact(self, revision: int) -> etcd.HeaderResponse:
        return await self.kv.compact(etcd.CompactionRequest(revision=revision), EtcdRpc())

    async def grant(self, ttl_s: int = 60, lease: int = 0) -> etcd.LeaseResponse:
        return await self.leases.grant(etcd.LeaseGrantRequest(TTL=ttl_s, ID=lease), EtcdRpc())

    async def time_to_live(self, lease: int, *, keys: bool = False) -> etcd.LeaseTimeToLiveResponse:
        return await self.leases.time_to_live(etcd.LeaseTimeToLiveRequest(ID=lease, keys=keys), EtcdRpc())


async def error_of(call: Awaitable[Any]) -> EtcdError:
    """Return the error with which a call fails."""
    with pytest.raises(EtcdError) as caught:
        await call
    return caught.value


async def lease_ids(leases: Iterable[int]) -> AsyncIterator[etcd.LeaseId]:
    """Yield the requests of a keep-alive stream that is then half-closed."""
    for lease in leases:
        yield etcd.LeaseId(ID=lease)


async def renewed(services: Services, requests: AsyncIterator[etcd.LeaseId]) -> list[tuple[int, int]]:
    return [(each.ID, each.TTL) async for each in services.leases.keep_alive(requests, EtcdRpc())]
