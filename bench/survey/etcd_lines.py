"""Lets callers queue at the lock service or the election service of etcd's API."""

import asyncio
from typing import Any, NamedTuple

import grpc

from bench.survey.side import Side
from ostraka_server.wire import etcd_pb2 as pb


class Service(NamedTuple):
    """The paths of the RPCs that enter and leave."""

    enter: str
    leave: str


LOCK = Service("/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock")
ELECTION = Service("/v3electionpb.Election/Campaign", "/v3electionpb.Election/Resign")


async def pass_through(side: Side, callers: int, service: Service) -> None:
    """Time callers that arrive together, each with its own lease, and leave as soon as they have entered."""

    async def call(lease: int) -> None:
        # Both services have the same wire format: a name and a lease, then field 2 of the response as field 1.
        response = await enter(pb.KeyValue(key=side.prefix, create_revision=lease).SerializeToString())
        granted = pb.PutRequest.FromString(response).value
        await leave(pb.PutRequest(key=granted).SerializeToString())

    leases = side.etcd.grant(callers)
    async with grpc.aio.insecure_channel(side.etcd.endpoint) as channel:
        enter: Any = channel.unary_unary(service.enter)
        leave: Any = channel.unary_unary(service.leave)
        with side.writing():
            await asyncio.gather(*map(call, leases))
