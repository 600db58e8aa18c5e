"""Calls a real cluster through the generated gRPC stubs."""

import asyncio

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict

from ostraka.v1 import kv_pb2, lease_pb2
from ostraka.v1.lease_pb2_grpc import LeaseStub


class RpcFailed(Exception):
    """An RPC ended with an error status."""


async def with_stubs(endpoint, method, request):
    types = {"Put": kv_pb2.LeasedPutRequest, "KeepAlive": lease_pb2.RenewRequest, "Describe": lease_pb2.LeasesRequest}
    message = ParseDict(request, (types.get(method) or getattr(lease_pb2, f"{method}Request"))())

    def call():
        with grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
            rpc = getattr(LeaseStub(channel), method)
            return list(rpc(iter([message] * 2)))[1] if method == "KeepAlive" else rpc(message)

    try:
        return MessageToDict(await asyncio.to_thread(call), preserving_proto_field_name=True)
    except grpc.RpcError as error:
        raise RpcFailed(error) from None
