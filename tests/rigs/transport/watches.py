"""The watches of a `FakeCluster`."""

import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ostraka.errors import Status
from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Call, Reply
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse, Event
from tests.rigs.transport.replies import failing

if TYPE_CHECKING:
    from tests.rigs.transport.cluster import FakeCluster, FakeNode, FakeStream


class Watches:
    """Records the cluster's changes, and holds each `changes` request until there is one.

    Reads always show the current state, so a test must not write while a watch reads its initial state.
    """

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster
        self.events: list[Event] = []
        self.compacted = 0
        """Requests for the changes after a lower revision fail."""
        self.holds, self.withdrawals = threading.Semaphore(0), threading.Semaphore(0)
        """Count the requests that were held and those that were withdrawn, so that a thread can wait for one."""

    @property
    def waiting(self) -> int:
        """The number of requests that are being held."""
        return sum(len(node.held) for node in self._cluster.nodes)

    def serve(self, node: FakeNode, stream: FakeStream, call: Call) -> Reply | None:
        """Return the reply to a call, or hold the call and return None."""
        reply = self.changes(call.command.changes)
        if reply is None:
            node.held[stream, call.id] = call.command.changes
            self.holds.release()
        return reply

    def cancel(self, node: FakeNode, stream: FakeStream, call_ids: Iterable[int]) -> None:
        for call_id in call_ids:
            if node.held.pop((stream, call_id), None) is not None:
                self.withdrawals.release()

    def wake(self) -> None:
        """Respond to the held requests that no longer have to wait."""
        for node in self._cluster.nodes:
            for (stream, call_id), request in list(node.held.items()):
                reply = self.changes(request)
                if reply is not None:
                    del node.held[stream, call_id]
                    reply.id = call_id
                    stream.deliver(reply)

    def changes(self, request: ChangesRequest) -> Reply | None:
        """Return the reply to a request, or None if it has to wait."""
        if request.after < self.compacted:
            return failing(Status.OUT_OF_RANGE, common_pb2.COMPACTED)(Call())
        if request.after > self._cluster.revision:
            return failing(Status.OUT_OF_RANGE, common_pb2.FUTURE_REVISION)(Call())

        start = request.key
        end = request.range_end or request.key + b"\0"
        through = request.until or self._cluster.revision
        recent = (event for event in self.events if request.after < event.kv.mod_revision <= through)
        events = [event for event in recent if start <= event.kv.key and (end == b"\0" or event.kv.key < end)]
        if not events and not request.until:
            return None
        header = common_pb2.ResponseHeader(cluster=self._cluster.id, shard=1)
        return Reply(changes=ChangesResponse(header=header, events=events, through=through))
