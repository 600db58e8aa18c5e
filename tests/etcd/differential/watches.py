"""Reads a watch stream up to a well-defined point, without depending on time."""

from dataclasses import dataclass, field

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.programs import in_range

LOG_ID = 1000
"""The ID of the watch on all keys."""


@dataclass
class Watch:
    request: pb.WatchCreateRequest
    start: int
    reached: int = 0
    """The revision of the last event received."""
    responses: list[pb.WatchResponse] = field(default_factory=list)
    """The responses that `catch_up` has not returned yet."""

    def selects(self, event: pb.Event) -> bool:
        has_key = in_range(event.kv.key, self.request.key or b"\0", self.request.range_end)
        return has_key and event.kv.mod_revision >= self.start and event.type not in self.request.filters


class WatchStream:
    """One stream with any number of watches.

    etcd 3.4 may send a progress response ahead of events, so that cannot mark the end of the events. Instead, one watch
    logs all keys. Every revision has an event in this log, and the log shows which event each other watch gets last.
    """

    def __init__(self, connection: Connection, revision: int, timeout_s: float) -> None:
        self._requests, self._responses = connection.open("Watch", timeout_s)
        self._watches: dict[int, Watch] = {}
        self._ended: set[int] = set()
        self._log: list[pb.Event] = []
        self._compacted = revision
        self.create(pb.WatchCreateRequest(key=b"\0", range_end=b"\0", watch_id=LOG_ID, prev_kv=True), revision)
        self._watches[LOG_ID].reached = revision

    def close(self) -> None:
        self._requests.put(None)
        self._responses.cancel()

    def create(self, request: pb.WatchCreateRequest, revision: int) -> list[pb.WatchResponse]:
        """Create a watch while the store is at `revision`. Return the confirmation, and a cancellation that is due."""
        self._requests.put(pb.WatchRequest(create_request=request))
        created = self._next_control()
        if created.canceled:
            return [created]
        self._ended.discard(created.watch_id)
        if 0 != request.start_revision < self._compacted:
            compacted = self._next_control()
            # etcd keeps the ID until the client cancels the watch, and then confirms that. No client waits for it.
            self._requests.put(pb.WatchRequest(cancel_request={"watch_id": created.watch_id}))
            self._ended.add(created.watch_id)
            return [created, compacted]
        self._watches[created.watch_id] = Watch(request, request.start_revision or revision + 1)
        return [created]

    def cancel(self, watch_id: int) -> list[pb.WatchResponse]:
        """Cancel a watch, and return its remaining responses. The server ignores an unknown ID."""
        self._requests.put(pb.WatchRequest(cancel_request={"watch_id": watch_id}))
        if watch_id not in self._watches:
            return []
        confirmation = self._next_control()
        return [*self._watches.pop(watch_id).responses, confirmation]

    def progress(self) -> list[pb.WatchResponse]:
        """Request a progress response, after which no watch lags behind the store.

        A watch with a start revision is known to be current only once it has delivered an event, so the others are
        cancelled first.
        """
        silent = [number for number, each in self._watches.items() if each.request.start_revision and not each.reached]
        responses = [response for watch_id in silent for response in self.cancel(watch_id)]
        self._requests.put(pb.WatchRequest(progress_request={}))
        return [*responses, self._next_control()]

    def note_compaction(self, revision: int) -> None:
        self._compacted = max(self._compacted, revision)

    @property
    def compacted(self) -> int:
        return self._compacted

    def catch_up(self, revision: int) -> list[pb.WatchResponse]:
        """Wait for all events up to `revision`. Return one response for each watch that has new events."""
        self._read_until(self._watches[LOG_ID], revision)
        merged = []
        for watch_id, watch in sorted(self._watches.items()):
            self._read_until(watch, max((each.kv.mod_revision for each in self._log if watch.selects(each)), default=0))
            if events := [event for response in watch.responses for event in response.events]:
                merged.append(pb.WatchResponse(watch_id=watch_id, events=events))
            watch.responses.clear()
        return merged

    def _read_until(self, watch: Watch, revision: int) -> None:
        while watch.reached < revision:
            response = next(self._responses)
            assert self._record(response), f"unexpected watch response: {response}"

    def _next_control(self) -> pb.WatchResponse:
        """Return the next response that has no events."""
        while self._record(response := next(self._responses)):
            pass
        return response

    def _record(self, response: pb.WatchResponse) -> bool:
        """Store the events of a response, and return whether it needs no further handling."""
        if not response.events:
            return response.watch_id in self._ended and not response.created
        watch = self._watches.get(response.watch_id)
        assert watch, f"events for a watch that does not exist: {response}"
        assert response.events[0].kv.mod_revision > watch.reached, f"a revision was split or repeated: {response}"
        watch.reached = response.events[-1].kv.mod_revision
        assert response.header.revision >= watch.reached, f"the header is older than the events: {response}"
        watch.responses.append(response)
        if response.watch_id == LOG_ID:
            self._log += response.events
        return True
