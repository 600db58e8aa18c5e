"""The KV service: each unary call becomes a Command for the gateway."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import (
    CompactRequest,
    CompactResponse,
    DeleteRequest,
    DeleteResponse,
    GetRequest,
    GetResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from ostraka.v1.kv_pb2_grpc import KVServicer
from ostraka_server.api.v1.unary import UnaryCalls, timeout_ms
from ostraka_server.gateway.batcher import CALL_BYTES_MAX, gets, puts
from ostraka_server.gateway.gateway import Gateway


class KvService(KVServicer):
    """Thin: what a request means is decided behind the gateway."""

    def __init__(self, gateway: Gateway, clock: Clock, cpu: Callable[[], float] = float) -> None:
        """`cpu`: the share of a core that the node uses; by default none."""
        self._unary = UnaryCalls(gateway)
        self._gets = gets(gateway, clock, cpu)
        self._puts = puts(gateway, clock, cpu)

    async def Get(self, request: GetRequest, context: Any) -> GetResponse:
        if request == GetRequest(key=request.key):
            return await self._gets.call(request, timeout_ms(context), context)
        return (await self._unary.call(Command(get=request), context)).get

    async def Range(self, request: RangeRequest, context: Any) -> RangeResponse:
        return (await self._unary.call(Command(range=request), context)).range

    async def Put(self, request: PutRequest, context: Any) -> PutResponse:
        if not request.prev_kv and request.key and len(request.key) + len(request.value) <= CALL_BYTES_MAX:
            return await self._puts.call(request, timeout_ms(context), context)
        return (await self._unary.call(Command(put=request), context)).put

    async def Delete(self, request: DeleteRequest, context: Any) -> DeleteResponse:
        return (await self._unary.call(Command(delete=request), context)).delete

    async def Txn(self, request: TxnRequest, context: Any) -> TxnResponse:
        return (await self._unary.call(Command(txn=request), context)).txn

    async def Compact(self, request: CompactRequest, context: Any) -> CompactResponse:
        return (await self._unary.call(Command(compact=request), context)).compact
