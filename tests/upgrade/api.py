"""Calls the gRPC API of one node directly, as a program without the SDK would."""

from collections.abc import Iterator
from types import TracebackType
from typing import Self

import grpc

from ostraka.v1 import cluster_pb2, common_pb2
from ostraka.v1.cluster_pb2_grpc import ClusterStub
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.exchange_pb2 import Call, Command, ExchangeRequest, Reply
from ostraka.v1.exchange_pb2_grpc import ExchangeStub
from ostraka.v1.kv_pb2 import RangeRequest

TIMEOUT_S = 20.0


class Api:
    """Makes sequential calls to the node at `endpoint`. Raises grpc.RpcError if the node does not respond."""

    def __init__(self, endpoint: str) -> None:
        self._channel = grpc.insecure_channel(endpoint)
        self._exchange = ExchangeStub(self._channel)
        self._cluster = ClusterStub(self._channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._channel.close()

    def status(self) -> cluster_pb2.StatusResponse:
        """Return the node's status."""
        return self._cluster.Status(cluster_pb2.StatusRequest(), timeout=TIMEOUT_S)

    def command(self, command: Command) -> Reply:
        """Send one command and return its reply, even if that is an error."""
        call = Call(id=1, timeout_ms=int(TIMEOUT_S * 1000), command=command)
        (response,) = self._exchange.Exchange(iter([ExchangeRequest(calls=[call])]), timeout=TIMEOUT_S)
        (reply,) = response.replies
        return reply

    def local_range(self, request: RangeRequest) -> Reply:
        """Read a range that extends to the last key from the node's local state."""
        request.strength = common_pb2.SERIALIZABLE
        request.key = request.key or b"\0"
        request.range_end = b"\0"
        return self.command(Command(range=request))

    def local_rows(self, revision: int) -> Iterator[KeyValue]:
        """Yield all rows at a revision from the node's local state. Raises AssertionError if it is unreadable."""
        request = RangeRequest(revision=revision)
        more = True
        while more:
            reply = self.local_range(request)
            assert reply.HasField("range"), reply
            yield from reply.range.kvs
            more = reply.range.more
            request.key = reply.range.kvs[-1].key + b"\0" if more else b""
