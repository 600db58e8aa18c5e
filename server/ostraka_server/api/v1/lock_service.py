"""The Lock service. A lock is acquired by a command, which is answered at once, and by calls that wait for the turn."""

from __future__ import annotations

from collections.abc import AsyncIterator
from random import Random
from typing import Any

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import (
    AcquireRequest,
    AcquireResponse,
    FencedRequest,
    FencedResponse,
    LocksRequest,
    LocksResponse,
    ProclaimRequest,
    ProclaimResponse,
    ReleaseRequest,
    ReleaseResponse,
    TokenFloorRequest,
    TokenFloorResponse,
    VerifyRequest,
    VerifyResponse,
    WaitRequest,
)
from ostraka.v1.lock_pb2_grpc import LockServicer
from ostraka_server.api.grpc.handlers import seconds_left
from ostraka_server.api.v1.lease_service import ID_BITS
from ostraka_server.api.v1.unary import UnaryCalls
from ostraka_server.gateway.gateway import Gateway

WAIT_SHARE = 0.8
"""A call that waits has so much of what is left of its caller's time. The rest is for leaving the queue."""

TOO_SHORT_S = 0.25
"""With less time left nobody goes on waiting."""


class LockService(LockServicer):
    """What a request means is decided behind the gateway."""

    def __init__(self, gateway: Gateway, random: Random) -> None:
        self._gateway = gateway
        self._unary = UnaryCalls(gateway)
        self._random = random

    async def Acquire(self, request: AcquireRequest, context: Any) -> AcquireResponse:
        request.owner = owner = request.owner or self._random.getrandbits(ID_BITS) or 1
        answer = (await self._unary.call(Command(acquire=request), context)).acquire
        wait = Command(wait=WaitRequest(name=request.name, owner=owner))
        release = Command(release=ReleaseRequest(name=request.name, owner=owner))
        try:
            while answer.position and _has_time(context):
                answer = (await self._unary.call(wait, context, share=WAIT_SHARE)).acquire
        except BaseException:  # the caller has gone, or the wait failed
            self._gateway.submit(release.SerializeToString(), 0, lambda reply: None)
            raise
        if answer.position:
            await self._unary.call(release, context)
            answer.position = 0
        return answer

    async def Release(self, request: ReleaseRequest, context: Any) -> ReleaseResponse:
        return (await self._unary.call(Command(release=request), context)).release

    async def Verify(self, request: VerifyRequest, context: Any) -> VerifyResponse:
        found = (await self._unary.call(Command(locks=LocksRequest(name=request.name)), context)).locks
        answer = VerifyResponse(header=found.header)
        for lock in found.locks:
            answer.token, answer.remaining_ms = lock.holder.token, lock.holder.remaining_ms
        answer.held = bool(request.token) and answer.token == request.token
        return answer

    async def Describe(self, request: LocksRequest, context: Any) -> LocksResponse:
        return (await self._unary.call(Command(locks=request), context)).locks

    async def List(self, request: LocksRequest, context: Any) -> LocksResponse:
        request.prefix = True
        return (await self._unary.call(Command(locks=request), context)).locks

    async def Observe(self, request: LocksRequest, context: Any) -> AsyncIterator[LocksResponse]:
        seen = request.after_revision
        while True:
            answer = (await self._unary.call(Command(locks=request), context)).locks
            revision = max((lock.revision for lock in answer.locks), default=0)
            if revision > seen or not request.after_revision:
                yield answer
            seen = max(seen, revision)
            request.after_revision = seen or 1  # before every lock's first

    async def Proclaim(self, request: ProclaimRequest, context: Any) -> ProclaimResponse:
        return (await self._unary.call(Command(proclaim=request), context)).proclaim

    async def RaiseTokenFloor(self, request: TokenFloorRequest, context: Any) -> TokenFloorResponse:
        return (await self._unary.call(Command(token_floor=request), context)).token_floor

    async def Write(self, request: FencedRequest, context: Any) -> FencedResponse:
        reply = await self._unary.call(Command(fenced=request), context)
        kind = reply.WhichOneof("result")
        return FencedResponse(**{kind: getattr(reply, kind)} if kind else {})


def _has_time(context: Any) -> bool:
    left = seconds_left(context)
    return left is None or left > TOO_SHORT_S
