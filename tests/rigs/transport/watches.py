"""A fake cluster that also records its changes and serves `changes` requests."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

from ostraka.errors import Status
from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Call, Command, ExchangeRequest, Reply
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse, Event
from tests.rigs.transport.cluster import FakeCluster, FakeNode, FakeStream, failing


@dataclass
class WatchedNode(FakeNode):
    """A node that holds `changes` requests until a key changes."""

    cluster: WatchedCluster
    held: dict[tuple[FakeStream, int], ChangesRequest] = field(default_factory=dict)

    def receive(self, stream: FakeStream, frame: ExchangeRequest) -> None:
        for call_id in frame.cancel:
            del self.held[stream, call_id]
            self.cluster.withdrawals.release()
        self._stream = stream
        super().receive(stream, frame)

    def serve(self, call: Call) -> Reply | None:
        if not call.command.HasField("changes"):
            return super().serve(call)
        if (reply := self.cluster.changes(call.command.changes)) is None:
            self.held[self._stream, call.id] = call.command.changes
            self.cluster.holds.release()
        return reply

    def wake(self) -> None:
        for (stream, call_id), request in list(self.held.items()):
            if (reply := self.cluster.changes(request)) is not None:
                del self.held[stream, call_id]
                reply.id = call_id
                stream.deliver(reply)


class WatchedCluster(FakeCluster):
    """Reads always show the current state, so a test must not write while a watch reads its initial state."""

    def __init__(self, size: int = 3) -> None:
        super().__init__(size)
        self.nodes = [WatchedNode(self, node.name, node.address) for node in self.nodes]
        self.events: list[Event] = []
        self.compacted = 0
        """Requests for the changes after a lower revision fail."""
        self.holds, self.withdrawals = threading.Semaphore(0), threading.Semaphore(0)
        """Count the requests that were held and those that were withdrawn, so that a thread can wait for one."""

    @property
    def waiting(self) -> int:
        """The number of requests that are being held."""
        return sum(len(node.held) for node in self.nodes)

    def changes(self, request: ChangesRequest) -> Reply | None:
        """Return the reply to a request, or None if it has to wait."""
        if request.after < self.compacted:
            return failing(Status.OUT_OF_RANGE, common_pb2.COMPACTED)(Call())
        if request.after > self.revision:
            return failing(Status.OUT_OF_RANGE, common_pb2.FUTURE_REVISION)(Call())
        start, end, through = request.key, request.range_end or request.key + b"\0", request.until or self.revision
        recent = (event for event in self.events if request.after < event.kv.mod_revision <= through)
        events = [event for event in recent if start <= event.kv.key and (end == b"\0" or event.kv.key < end)]
        if not events and not request.until:
            return None
        header = common_pb2.ResponseHeader(cluster=self.id, shard=1)
        return Reply(changes=ChangesResponse(header=header, events=events, through=through))

    def _execute(self, command: Command, node: str) -> Reply:
        before, reply = self.revision, super()._execute(command, node)
        getattr(reply, reply.WhichOneof("result")).header.cluster = self.id
        for each in self.nodes if self.revision != before else ():
            each.wake()
        return reply

    def _put(self, command: Command, header: common_pb2.ResponseHeader) -> Reply:
        reply = super()._put(command, header)
        self.events.append(Event(kv=self.data[command.put.key]))
        return reply

    def _delete(self, command: Command, header: common_pb2.ResponseHeader) -> Reply:
        keys, reply = self._keys_in(command.delete.key, command.delete.range_end), super()._delete(command, header)
        for key in keys:
            self.events.append(Event(kind=Event.DELETE, kv=common_pb2.KeyValue(key=key, mod_revision=self.revision)))
        return reply
