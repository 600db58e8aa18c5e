"""Runs the steps of a program on one server, and reports what a client observes."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from typing import NamedTuple

import grpc
from google.protobuf.message import Message

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.connection import TIMEOUT_S, Connection
from tests.etcd.differential.programs import HEAD, LONG_TTL_S, Step, queue_key
from tests.etcd.differential.watches import WatchStream

START = 100
"""The reported revision at the start of a program. Reported revisions do not include the offset of a server."""

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


class Failure(NamedTuple):
    code: str
    message: str


Observation = Message | Failure


class Waiter(NamedTuple):
    """A Lock or Campaign call whose key was created at `revision`."""

    name: bytes
    revision: int
    call: grpc.Future


def messages_in(message: Message) -> Iterator[Message]:
    """Yield a message and all messages that are nested in it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type:
            for child in value if field.is_repeated else [value]:
                yield from messages_in(child)


def with_revisions(message: Message, convert: Callable[[int], int]) -> Message:
    """Return a copy of a message in which every positive revision is converted."""
    message = deepcopy(message)
    for part in messages_in(message):
        for field, value in part.ListFields():
            if field.name.endswith(("revision", "rev")) and 0 < value < 2**62:
                setattr(part, field.name, convert(value))
    return message


def clear(connection: Connection) -> int:
    """Remove all keys, leases and history, and return the store's revision."""
    for lease in connection.call("LeaseLeases", pb.Empty()).leases:
        _revoke(connection, lease.ID)
    connection.call("DeleteRange", pb.DeleteRangeRequest(**ALL_KEYS))
    # The last revision has no event that a watch could replay after the compaction, because it is a deletion.
    connection.call("Put", pb.PutRequest(key=b"\1"))
    revision = connection.call("DeleteRange", pb.DeleteRangeRequest(key=b"\1")).header.revision
    connection.call("Compact", pb.CompactionRequest(revision=revision))
    return revision


def _revoke(connection: Connection, lease: int) -> None:
    try:
        connection.call("LeaseRevoke", pb.LeaseId(ID=lease))
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.NOT_FOUND:  # The lease may have expired.
            raise


def _outcome(call: Callable[[], Message]) -> Observation:
    try:
        return call()
    except grpc.RpcError as error:
        return Failure(error.code().name, error.details())


class Runner:
    """Executes one program on an emptied server. Each step ends only when all of its effects have been observed."""

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        """Empty the server. `timeout_s` limits the time for which the program may wait for watch responses."""
        self._connection = connection
        self._revision = clear(connection)
        self._offset = self._revision - START
        self._watches = WatchStream(connection, self._revision, timeout_s)
        self._waiters: list[Waiter] = []

    def close(self) -> None:
        """End all calls. Waiters are released, because a cancelled waiter would delete its key at an unknown time."""
        self._watches.close()
        if self._waiters:
            self._connection.call("DeleteRange", pb.DeleteRangeRequest(**ALL_KEYS))
            for waiter in self._waiters:
                waiter.call.exception(TIMEOUT_S)

    @property
    def revision(self) -> int:
        """The reported revision after the last step."""
        return self._revision - self._offset

    @property
    def compacted(self) -> int:
        """The reported revision of the last compaction."""
        return self._watches.compacted - self._offset

    def resolve(self, step: Step) -> Step:
        """Replace the revisions that are relative to `HEAD` with reported revisions."""
        request = with_revisions(step.request, lambda at: max(START - 1, self._revision - self._offset + at - HEAD))
        if step.method in ("Proclaim", "Resign") and step.request.leader.rev == HEAD:
            for kv in self._queue(request.leader.name):
                if kv.key == request.leader.key:
                    request.leader.rev = kv.create_revision - self._offset
        return Step(step.method, request)

    def run(self, step: Step) -> list[Observation]:
        """Execute a resolved step. Return its response, then those of the calls that it unblocked, then its events."""
        request = with_revisions(step.request, lambda revision: revision + self._offset)
        seen: list[Observation] = []
        try:
            seen += self._execute(step.method, request)
            seen += self._released_waiters()
            if step.method != "Range":
                self._revision = self._connection.call("Range", pb.RangeRequest(key=b"\1")).header.revision
                seen += self._watches.catch_up(self._revision)
        except (AssertionError, StopIteration, grpc.RpcError, grpc.FutureTimeoutError) as error:
            seen.append(Failure("BROKEN", f"{error!r} from {self._connection.address}"))
        return [
            each if isinstance(each, Failure) else with_revisions(each, lambda revision: revision - self._offset)
            for each in seen
        ]

    def _execute(self, method: str, request: Message) -> list[Observation]:
        match method:
            case "Watch":
                return self._watch(request)
            case "Compact":
                return self._compact(request)
            case "LeaseGrant":
                return [self._grant(request)]
            case "LeaseKeepAlive":
                return list(self._connection.stream(method, iter([request, request])))
            case "Lock" | "Campaign":
                return self._contend(method, request)
            case "Observe":
                return self._observe(request)
        return [self._call(method, request)]

    def _call(self, method: str, request: Message) -> Observation:
        return _outcome(lambda: self._connection.call(method, request))

    def _watch(self, request: pb.WatchRequest) -> list[Observation]:
        match request.WhichOneof("request_union"):
            case "create_request":
                return self._watches.create(request.create_request, self._revision)
            case "cancel_request":
                return self._watches.cancel(request.cancel_request.watch_id)
        return self._watches.progress()

    def _compact(self, request: pb.CompactionRequest) -> list[Observation]:
        seen = self._watches.progress()  # A compaction would cancel a watch that lags.
        response = self._call("Compact", request)
        if not isinstance(response, Failure):
            self._watches.note_compaction(request.revision)
        return [*seen, response]

    def _grant(self, request: pb.LeaseGrantRequest) -> Observation:
        """Grant a lease. Revoke it again if it could expire during the test, or if the server chose its ID."""
        response = self._call("LeaseGrant", request)
        if not isinstance(response, Failure) and (request.TTL < LONG_TTL_S or not request.ID):
            _revoke(self._connection, response.ID)
            if not request.ID:
                response.ID = min(response.ID, 1)
        return response

    def _queue(self, name: bytes) -> list[pb.KeyValue]:
        """Return the keys of a lock or an election, beginning with the holder's."""
        found = self._connection.call("Range", pb.RangeRequest(key=name + b"/", range_end=name + b"0"))
        return sorted(found.kvs, key=lambda kv: kv.create_revision)

    def _contend(self, method: str, request: pb.LockRequest | pb.CampaignRequest) -> list[Observation]:
        key, queue = queue_key(request.name, request.lease), [kv.key for kv in self._queue(request.name)]
        if key in queue:
            return []  # This is an accepted difference; see differences.py.
        if not queue:
            return [self._call(method, request)]
        call = self._connection.start(method, request)
        while not call.done():
            if (last := self._queue(request.name)[-1]).key == key:
                self._waiters.append(Waiter(request.name, last.create_revision, call))
                return []
            with suppress(grpc.FutureTimeoutError):
                call.exception(0.002)
        return [_outcome(call.result)]

    def _released_waiters(self) -> list[Observation]:
        """Return the results of the waiters that have no predecessor any more."""
        seen = []
        for waiter in list(self._waiters):
            revisions = [kv.create_revision for kv in self._queue(waiter.name)]
            if revisions and revisions[0] < waiter.revision:
                assert not waiter.call.done() or waiter.call.exception(), "a waiter overtook its predecessor"
            else:
                self._waiters.remove(waiter)
                outcome = _outcome(lambda call=waiter.call: call.result(TIMEOUT_S))
                if waiter.revision in revisions:  # Otherwise, this is an accepted difference; see differences.py.
                    seen.append(outcome)
        return seen

    def _observe(self, request: pb.LeaderRequest) -> list[Observation]:
        if not self._queue(request.name):
            return []
        responses = self._connection.stream("Observe", iter([request]))
        try:
            return [next(responses)]
        finally:
            responses.cancel()
