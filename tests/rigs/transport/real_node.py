"""The SDK's transport to a `SteppedNode`, for tests that need the server's real behavior."""

import asyncio
from collections.abc import Iterable
from functools import partial
from random import Random

from ostraka._transport import DETAIL_KEY, TransportError
from ostraka._util.clock import Clock
from ostraka.aio import Client
from ostraka.errors import Status, to_wire
from ostraka.v1 import cluster_pb2, queue_pb2
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import Error, ExchangeRequest, ExchangeResponse, Reply
from ostraka_server.api.v1.queue_service import QueueService
from ostraka_server.base.levels import HIGHEST
from ostraka_server.services.queues.clients import LocalClients
from ostraka_server.services.queues.queues import Queues
from tests.rigs.node.stepped import SteppedNode
from tests.rigs.transport.cluster import FakeStream, client_of

ADDRESS = "a1:1"
EPOCH_MS = 1_800_000_000_000
_QUEUE_RPCS = queue_pb2.DESCRIPTOR.services_by_name["Queue"].methods_by_name


class _Context:
    """The part of an RPC's context that the Queue service uses."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout

    def time_remaining(self) -> float:
        return self._timeout

    async def abort(self, code: Status, message: str, metadata: Iterable[tuple[str, bytes]]) -> None:
        detail = ErrorDetail.FromString(dict(metadata)[DETAIL_KEY])
        raise TransportError(Error(code=code.value, message=message, detail=detail))


class _HostedQueues:
    """The node's Queue service on one event loop, to which its clients are bound."""

    def __init__(self, transport: NodeTransport, clock: Clock) -> None:
        node = transport.node
        clients = LocalClients("n1", node.gateway, self._administer, clock, transport.random)
        self._transport = transport
        self.queues = Queues("n1", node.gateway, clients, None, {"n1": ADDRESS}, clock)
        self.queues.open(node.local, cluster=77)
        self._service = QueueService(node.gateway, self.queues, clock)
        self.calls_in_flight = 0

    async def serve(self, name: str, data: bytes, timeout: float) -> bytes:
        request = getattr(queue_pb2, _QUEUE_RPCS[name].input_type.name).FromString(data)
        self.calls_in_flight += 1
        try:
            response = await getattr(self._service, name)(request, _Context(timeout))
        finally:
            self.calls_in_flight -= 1
        return response.SerializeToString()

    async def _administer(self, method: str, request: bytes, timeout: float) -> bytes:
        # The faults that a subclass adds lie between a client and the node, and not inside the node.
        return await NodeTransport.unary(self._transport, ADDRESS, method, request, timeout)


class NodeTransport:
    """An `ostraka._transport.Transport` to a cluster of one real node, whose shards can be split."""

    def __init__(self, clock: Clock, *, has_timers: bool = True, cluster: int = 0, level: int = HIGHEST) -> None:
        """Without `has_timers`, a test may use the node outside an event loop, but reservations never expire.

        With a `cluster` id, several clients can recognize that they use the same cluster.
        """
        self._cluster = cluster
        self._level = level
        self._calls = {}
        """The gateway's calls that have no reply yet, by stream and call ID."""
        self.node = SteppedNode(clock, level=level, has_timers=has_timers)
        self.layouts_asked = 0
        self.random = Random(77)
        self._clock = clock
        self._hosted: dict[asyncio.AbstractEventLoop, _HostedQueues] = {}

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
        service, _, name = method.rpartition("/")
        if service == "/ostraka.v1.Queue":
            loop = asyncio.get_running_loop()
            if loop not in self._hosted:
                self._hosted[loop] = _HostedQueues(self, self._clock)
            return await self._hosted[loop].serve(name, request, timeout)

        match name:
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
        response.header.cluster = self._cluster
        for shard in layout.shards:
            listed = response.shards.add(shard=shard.shard, start=shard.start, end=shard.end, leader_address=ADDRESS)
            listed.feature_level = self._level
        return response

    async def close(self) -> None:
        """End the tasks of the Queue service, unless another client is using it. The next call starts it again."""
        loop = asyncio.get_running_loop()
        if loop in self._hosted and not self._hosted[loop].calls_in_flight:
            await self._hosted.pop(loop).queues.retire()


def over_shards(clock: Clock, *split_keys: bytes) -> Client:
    """Return a client of a real node whose shards are split at these keys."""
    cluster = NodeTransport(clock)
    cluster.node.split(*split_keys)
    return client_of(cluster, clock)


async def contents(client: Client) -> dict[bytes, bytes]:
    """Return all keys with their values."""
    return {kv.key: kv.value async for kv in client.range()}
