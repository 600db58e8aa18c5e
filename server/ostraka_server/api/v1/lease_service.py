"""The Lease service: each unary call becomes a Command for the gateway."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator
from random import Random
from typing import Any

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import LeasedPutRequest, PutResponse
from ostraka.v1.lease_pb2 import (
    GrantRequest,
    GrantResponse,
    LeasesRequest,
    LeasesResponse,
    RenewRequest,
    RenewResponse,
    RevokeRequest,
    RevokeResponse,
)
from ostraka.v1.lease_pb2_grpc import LeaseServicer
from ostraka_server.api.v1.unary import UnaryCalls
from ostraka_server.gateway.gateway import Gateway

ID_BITS = 63
"""Of an id that is drawn here: it fits the signed integers of every language."""


class LeaseService(LeaseServicer):
    """Thin: what a request means is decided behind the gateway."""

    def __init__(self, gateway: Gateway, random: Random) -> None:
        self._unary = UnaryCalls(gateway)
        self._random = random

    async def Grant(self, request: GrantRequest, context: Any) -> GrantResponse:
        request.lease = request.lease or self._random.getrandbits(ID_BITS) or 1
        return (await self._unary.call(Command(grant=request), context)).grant

    async def Renew(self, request: RenewRequest, context: Any) -> RenewResponse:
        return (await self._unary.call(Command(renew=request), context)).renew

    async def KeepAlive(self, requests: AsyncIterable[RenewRequest], context: Any) -> AsyncIterator[RenewResponse]:
        async for request in requests:
            yield (await self._unary.call(Command(renew=request), context)).renew

    async def Revoke(self, request: RevokeRequest, context: Any) -> RevokeResponse:
        return (await self._unary.call(Command(revoke=request), context)).revoke

    async def Describe(self, request: LeasesRequest, context: Any) -> LeasesResponse:
        return (await self._unary.call(Command(leases=request), context)).leases

    async def List(self, request: LeasesRequest, context: Any) -> LeasesResponse:
        return (await self._unary.call(Command(leases=request), context)).leases

    async def Put(self, request: LeasedPutRequest, context: Any) -> PutResponse:
        if request.ttl_ms:
            request.lease = request.lease or self._random.getrandbits(ID_BITS) or 1
        return (await self._unary.call(Command(leased_put=request), context)).put
