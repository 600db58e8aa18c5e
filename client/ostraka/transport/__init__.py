"""How a node is called: what the SDK and the nodes, which forward calls to each other, have in common.

- This module: what is needed of a network (`Transport`, `Stream`), and the names that both ends use.
- `ostraka.transport.grpc`: the transport over grpc.aio. Tests and the simulator bring their own.
- `ostraka.transport.connection`: many concurrent calls in few messages, over one stream to each node.
- `ostraka.transport.identity`: a wrapper that rejects the nodes of other clusters.
- `ostraka.transport.frames_pb2`: these messages, with the commands and replies in them left as bytes.

Addresses are `host:port`, resolved anew for each connection. Frames and requests are serialised messages of
`ostraka.v1`; a transport does not look into them.

Programs use `ostraka.Client`. This package serves Ostraka itself, and may change with every release.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Generic, Protocol, TypeVar

from google.protobuf.message import DecodeError, Message

from ostraka.errors import Status, to_wire
from ostraka.v1.cluster_pb2 import (
    FinishUpgradeResponse,
    MembersResponse,
    ShardsResponse,
    SplitResponse,
    StatusResponse,
    TransferLeaderResponse,
)
from ostraka.v1.exchange_pb2 import Error

DETAIL_KEY: Final = "ostraka-error-bin"
"""The trailing metadata of a failed call: a serialised `ErrorDetail`."""
EXCHANGE: Final = "/ostraka.v1.Exchange/Exchange"
"""The method whose stream carries all requests about keys."""
CONNECT_ATTEMPT_S: Final = 20.0
"""The time limit of one connection attempt, including a name lookup that has to skip unresponsive name servers."""

Response = TypeVar("Response", bound=Message)


class TransportError(Exception):
    """The network or the server ended a stream or a unary call."""

    def __init__(self, error: Error) -> None:
        super().__init__(error.message)
        self.error = error


class Stream(Protocol):
    """One `EXCHANGE` call. One task may send while another receives."""

    async def send(self, frame: bytes) -> None:
        """Hand over one frame, in order; returns when there is room for the next. Raises TransportError once the
        stream is over; the frame may then have arrived all the same."""

    async def receive(self) -> bytes:
        """The next frame. Raises TransportError once the stream is over, in whichever way it ended."""

    def close(self) -> None:
        """Drop the stream at once. Harmless when it is over."""


class Transport(Protocol):
    """Connections to nodes."""

    async def open(self, address: str) -> Stream:
        """A stream to a node that was surely reached: until this returns, nothing was sent. It need not bound its own
        time. Raises TransportError: UNAVAILABLE where there is no connection, or what the node says."""

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        """Call `method` ("/ostraka.v1.Cluster/Status"); gives the serialised response. Ends within `timeout` seconds.
        Raises TransportError with the server's error, DEADLINE_EXCEEDED or UNAVAILABLE."""

    async def close(self) -> None:
        """Close every connection. Streams and calls still open end with TransportError."""


@dataclass(frozen=True, slots=True)
class Method(Generic[Response]):
    """A unary method that nodes offer."""

    path: str
    response: type[Response]

    async def call(self, transport: Transport, address: str, request: Message, timeout: float) -> Response:
        """The node's response, within `timeout` seconds. Raises TransportError, also where it is malformed."""
        answer = await transport.unary(address, self.path, request.SerializeToString(), timeout)
        try:
            return self.response.FromString(answer)
        except DecodeError:
            why = f"the node's answer is not a {self.response.DESCRIPTOR.name}"
            raise TransportError(to_wire(Status.INTERNAL, why)) from None


STATUS: Final = Method("/ostraka.v1.Cluster/Status", StatusResponse)
MEMBERS: Final = Method("/ostraka.v1.Cluster/Members", MembersResponse)
SHARDS: Final = Method("/ostraka.v1.Cluster/Shards", ShardsResponse)
TRANSFER_LEADER: Final = Method("/ostraka.v1.Cluster/TransferLeader", TransferLeaderResponse)
SPLIT: Final = Method("/ostraka.v1.Cluster/Split", SplitResponse)
FINISH_UPGRADE: Final = Method("/ostraka.v1.Cluster/FinishUpgrade", FinishUpgradeResponse)
