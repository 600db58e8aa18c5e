"""The SDK's transport to a `SteppedNode`, for tests that need the server's real behavior."""

from __future__ import annotations

from functools import partial

from ostraka.aio import Client
from ostraka.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.transport import TransportError
from ostraka.v1 import cluster_pb2
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse, Reply
from ostraka_server.levels import HIGHEST
from tests.rigs.node.stepped import SteppedNode
from tests.rigs.transport.cluster import FakeStream, client_of

ADDRESS = "a1:1"
EPOCH_MS = 1_800_000_000_000


class NodeTransport:
    """An `ostraka.transport.Transport` to a cluster of one real node, whose shards can be split."""

    def __init__(self, clock: Clock, *, level: int = HIGHEST, with_reservations: bool = False) -> None:
        """For reservations, the SDK must learn the feature level, and the timers of the groups must run."""
        self._reported_level = level if with_reservations else 0
        self._calls = {}
        """The gateway's calls that have no reply yet, by stream and call ID."""
        self.node = SteppedNode(clock, level=level, has_timers=with_reservations)
        self.layouts_asked = 0
        self._clock = clock

    async def open(self, address: str) -> FakeStream:
        return FakeStream(self)

    def receive(self, stream: FakeStream, frame: ExchangeRequest) -> None:
        """Submit the calls of a frame that a client has sent."""
        for call in frame.calls:
            command = call.command.SerializeToString()
            submitted = self.node.gateway.submit(command, call.timeout_ms, partial(self._respond, stream, call.id))
            if submitted is not None and not submitted.is_done:
                self._calls[stream, call.id] = submitted
        for call_id in frame.cancel:
            submitted = self._calls.get((stream, call_id))
            if submitted is not None:
                self.node.gateway.cancel(submitted)

    def _respond(self, stream: FakeStream, call: int, reply: Reply) -> None:
        self._calls.pop((stream, call), None)
        numbered = Reply(id=call)
        numbered.MergeFrom(reply)
        stream.deliver_raw(ExchangeResponse(replies=[numbered]).SerializeToString())

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        match method.rpartition("/")[2]:
            case "Members":
                member = cluster_pb2.Member(node="n1", client_address=ADDRESS)
                unix_ms = EPOCH_MS + int(1000 * self._clock.now())
                return cluster_pb2.MembersResponse(members=[member], unix_ms=unix_ms).SerializeToString()
            case "Shards":
                self.layouts_asked += 1
                return self._shards().SerializeToString()
            case "Split":
                key = cluster_pb2.SplitRequest.FromString(request).key
                self.node.split(key)
                return cluster_pb2.SplitResponse(shard=max(self.node.groups), key=key).SerializeToString()
        raise TransportError(to_wire(Status.UNIMPLEMENTED, method))

    def _shards(self) -> cluster_pb2.ShardsResponse:
        layout = self.node.local.table.layout
        response = cluster_pb2.ShardsResponse(layout=layout.number)
        for shard in layout.shards:
            listed = response.shards.add(shard=shard.shard, start=shard.start, end=shard.end, leader_address=ADDRESS)
            listed.feature_level = self._reported_level
        return response

    async def close(self) -> None: ...


def over_shards(clock: Clock, *split_keys: bytes) -> Client:
    """Return a client of a real node whose shards are split at these keys."""
    cluster = NodeTransport(clock)
    cluster.node.split(*split_keys)
    return client_of(cluster, clock)


async def contents(client: Client) -> dict[bytes, bytes]:
    """Return all keys with their values."""
    return {kv.key: kv.value async for kv in client.range()}
