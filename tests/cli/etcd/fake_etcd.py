"""An etcd cluster in memory, in place of an import's transport. It uses the server's message definitions."""

from bisect import bisect_left
from collections.abc import Callable

from ostraka._protocol.row_hash import RowFields
from ostraka._transport import statuses
from ostraka._transport.http2 import MESSAGE_BYTES_MAX
from ostraka._util.clock import Clock
from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error
from ostraka_cli.etcd.connection import Etcd, Login
from ostraka_server.api.etcd.keyspace import unsigned
from ostraka_server.wire import etcd_pb2 as pb

MEMBERS = ("etcd1:2379", "etcd2:2379")


def failure(code: Status, message: str) -> Exception:
    """Return the exception into which the transport converts one of etcd's errors."""
    return statuses.of_unary(Error(code=code, message=message))


class FakeEtcd:
    """The keys, history and leases of etcd. Leases expire only when a test says so."""

    def __init__(self, revision: int = 1) -> None:
        self.revision, self.compacted = revision, 0
        self.kvs: dict[bytes, pb.KeyValue] = {}
        self.events: list[pb.Event] = []
        self.leases: dict[int, tuple[int, int]] = {}
        """The granted and the remaining seconds of each lease."""
        self.unlisted: set[int] = set()
        self.password, self.token = "", 0
        self.down: set[str] = set()
        self.requests = self.visited_keys = 0
        self.before_request: Callable[[], None] = lambda: None
        self._states: dict[int, tuple[list[bytes], dict[bytes, pb.KeyValue]]] = {}

    def client(self, clock: Clock, login: Login | None = None) -> Etcd:
        return Etcd(self, MEMBERS, login, clock, 5.0)

    def put(self, key: bytes, value: bytes = b"", lease: int = 0) -> None:
        self.revision += 1
        old = self.kvs.get(key) or pb.KeyValue(create_revision=self.revision)
        revisions = {"create_revision": old.create_revision, "mod_revision": self.revision}
        self.kvs[key] = pb.KeyValue(key=key, value=value, version=old.version + 1, lease=lease, **revisions)
        self.events.append(pb.Event(kv=self.kvs[key], prev_kv=old if old.version else None))

    def delete(self, *keys: bytes) -> None:
        self.revision += bool(keys)
        for key in keys:
            deleted = pb.KeyValue(key=key, mod_revision=self.revision)
            self.events.append(pb.Event(type=pb.Event.DELETE, kv=deleted, prev_kv=self.kvs.pop(key)))

    def expire(self, lease: int) -> None:
        del self.leases[lease]
        self.delete(*(key for key, kv in self.kvs.items() if kv.lease == lease))

    def rows(self, prefix: bytes) -> list[RowFields]:
        return [
            (prefix + key, kv.value, kv.create_revision, kv.mod_revision, kv.version, unsigned(kv.lease))
            for key, kv in sorted(self.kvs.items())
        ]

    async def unary(self, address: str, method: str, request: bytes, timeout: float, *, token: str | None = None):
        name = method.rpartition("/")[2]
        self._admit(address, str(self.token) if name == "Authenticate" else token)
        if name == "Authenticate":
            return self._authenticate(pb.AuthenticateRequest.FromString(request)).SerializeToString()
        if name == "Range":
            response = self._range(pb.RangeRequest.FromString(request))
        elif name == "LeaseLeases":
            response = pb.LeaseLeasesResponse(leases=[{"ID": each} for each in self.leases.keys() - self.unlisted])
        else:
            granted, remaining = self.leases.get(pb.LeaseTimeToLiveRequest.FromString(request).ID, (0, -1))
            response = pb.LeaseTimeToLiveResponse(grantedTTL=granted, TTL=remaining)
        response.header.cluster_id, response.header.revision = 0xE7CD, self.revision
        if response.ByteSize() > MESSAGE_BYTES_MAX:
            raise failure(Status.RESOURCE_EXHAUSTED, "the response is too large")
        return response.SerializeToString()

    async def open_call(self, address: str, method: str, token: str | None) -> _Watch:
        self._admit(address, token)
        return _Watch(self)

    def _admit(self, address: str, token: str | None) -> None:
        self.requests += 1
        self.before_request()
        if address in self.down:
            raise failure(Status.UNAVAILABLE, "connection refused")
        if self.password and token is None:
            raise failure(Status.INVALID_ARGUMENT, "etcdserver: user name is empty")
        if self.password and token != str(self.token):
            raise failure(Status.UNAUTHENTICATED, "etcdserver: invalid auth token")

    def _authenticate(self, request: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
        if not self.password:
            raise failure(Status.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        if request.password != self.password:
            raise failure(Status.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")
        return pb.AuthenticateResponse(token=str(self.token))

    def _range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        if (revision := request.revision or self.revision) < self.compacted:
            raise failure(Status.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
        if revision == self.revision and revision not in self._states:
            self._states[revision] = sorted(self.kvs), dict(self.kvs)
        (keys, kvs), end = self._states[revision], request.range_end or request.key + b"\0"
        first, last = bisect_left(keys, request.key), len(keys) if end == b"\0" else bisect_left(keys, end)
        self.visited_keys += (count := last - first)
        if request.count_only:
            return pb.RangeResponse(count=count)
        page = map(kvs.get, keys[first : min(last, first + request.limit)])
        page = (pb.KeyValue(key=kv.key) if request.keys_only else kv for kv in page)
        return pb.RangeResponse(kvs=page, more=count > request.limit, count=count)


class _Watch:
    """Sends every event as a fragment of its own."""

    def __init__(self, etcd: FakeEtcd) -> None:
        self._etcd, self._responses = etcd, [pb.WatchResponse(created=True)]

    async def send(self, frame: bytes) -> None:
        start = pb.WatchRequest.FromString(frame).create_request.start_revision
        if start < self._etcd.compacted:
            self._responses.append(pb.WatchResponse(canceled=True, compact_revision=self._etcd.compacted))
        events = [event for event in self._etcd.events if event.kv.mod_revision >= start]
        for event, following in zip(events, [*events[1:], pb.Event()], strict=True):
            is_fragment = following.kv.mod_revision == event.kv.mod_revision
            self._responses.append(pb.WatchResponse(events=[event], fragment=is_fragment))

    async def receive(self) -> bytes:
        return self._responses.pop(0).SerializeToString()

    def close(self) -> None:
        self._responses.clear()
