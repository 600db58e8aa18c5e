"""A minimal gRPC client of etcd's API, which sends requests exactly as they are given."""

from collections.abc import Iterator
from queue import SimpleQueue
from typing import Any

import grpc
from google.protobuf.message import Message

from ostraka_server.wire import etcd_pb2 as pb

TIMEOUT_S = 60.0
"""Ends a call that hangs. No passing test waits for it."""

_SERVICES = {
    "etcdserverpb.KV": {
        "Range": pb.RangeResponse,
        "Put": pb.PutResponse,
        "DeleteRange": pb.DeleteRangeResponse,
        "Txn": pb.TxnResponse,
        "Compact": pb.HeaderResponse,
    },
    "etcdserverpb.Watch": {"Watch": pb.WatchResponse},
    "etcdserverpb.Lease": {
        "LeaseGrant": pb.LeaseResponse,
        "LeaseRevoke": pb.HeaderResponse,
        "LeaseKeepAlive": pb.LeaseResponse,
        "LeaseTimeToLive": pb.LeaseTimeToLiveResponse,
        "LeaseLeases": pb.LeaseLeasesResponse,
    },
    "v3lockpb.Lock": {"Lock": pb.LockResponse, "Unlock": pb.HeaderResponse},
    "v3electionpb.Election": {
        "Campaign": pb.CampaignResponse,
        "Proclaim": pb.HeaderResponse,
        "Leader": pb.LeaderResponse,
        "Observe": pb.LeaderResponse,
        "Resign": pb.HeaderResponse,
    },
}
METHODS = {
    method: (f"/{service}/{method}", response)
    for service, methods in _SERVICES.items()
    for method, response in methods.items()
}
"""The path and the response type of each method."""


class Connection:
    """A channel to one server. Failed calls raise `grpc.RpcError`."""

    def __init__(self, address: str) -> None:
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        self.address = address
        self.channel = grpc.insecure_channel(address, options)

    def close(self) -> None:
        self.channel.close()

    def encode(self, request: Message) -> bytes:
        return request.SerializeToString()

    def call(self, method: str, request: Message) -> Any:
        return self._method(self.channel.unary_unary, method)(request, timeout=TIMEOUT_S)

    def start(self, method: str, request: Message) -> grpc.Future:
        """Start a unary call without waiting for its response."""
        return self._method(self.channel.unary_unary, method).future(request, timeout=10 * TIMEOUT_S)

    def stream(self, method: str, requests: Iterator[Message], timeout_s: float = TIMEOUT_S) -> Any:
        """Start a streaming call, and return the iterator of its responses, which can be cancelled."""
        return self._method(self.channel.stream_stream, method)(requests, timeout=timeout_s)

    def open(self, method: str, timeout_s: float) -> tuple[SimpleQueue[Message | None], Any]:
        """Start a streaming call whose requests are put into a queue. None ends the requests."""
        requests: SimpleQueue[Message | None] = SimpleQueue()
        return requests, self.stream(method, iter(requests.get, None), timeout_s)

    def _method(self, kind: Any, method: str) -> Any:
        path, response = METHODS[method]
        return kind(path, request_serializer=self.encode, response_deserializer=response.FromString)
