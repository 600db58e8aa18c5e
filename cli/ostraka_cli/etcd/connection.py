"""Calls an etcd cluster, with failover between its members and a login that is renewed when its token expires."""

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from typing import Final, NamedTuple, Protocol

from google.protobuf.message import Message

from ostraka._protocol.tokens import Secret
from ostraka._transport import Method, Stream, TransportError, statuses
from ostraka._transport import etcd_source_pb2 as pb
from ostraka._transport.http2 import ForeignToken
from ostraka._util.clock import Clock
from ostraka._util.parsing.addresses import host_and_port, several, written
from ostraka._util.waiting import Backoff, Retry, within
from ostraka.errors import Status, to_wire

DEFAULT_PORT: Final = 2379

TIMEOUT_S_MIN: Final = 30.0
"""The shortest time limit of a request, and of its retries, once etcd has responded. It outlasts an election."""

RANGE: Final = Method("/etcdserverpb.KV/Range", pb.RangeResponse)
LEASES: Final = Method("/etcdserverpb.Lease/LeaseLeases", pb.LeaseLeasesResponse)
TIME_TO_LIVE: Final = Method("/etcdserverpb.Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse)
_AUTHENTICATE: Final = Method("/etcdserverpb.Auth/Authenticate", pb.AuthenticateResponse)
_WATCH: Final = Method("/etcdserverpb.Watch/Watch", pb.WatchResponse)

_BACKOFF: Final = Backoff(0.05, 1.0)
_TRANSIENT: Final = frozenset((Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.UNAUTHENTICATED))
_TRANSIENT_MESSAGES: Final = ("revision of auth store is old", "too many requests")
_REMEDIES: Final = {
    "user name is empty": "pass --etcd-user",
    "authentication failed": "check the user's name and password",
    "permission denied": "use a user who may read all keys, such as root",
    "has been compacted": "stop the program that compacts etcd, or raise etcd's --auto-compaction-retention",
    "unknown method": "upgrade etcd to 3.4 or later",
}
"""The remedies for etcd's errors, by a part of their messages."""
_OTHER_REMEDY: Final = "check that this is a client URL of etcd, and read its log"

_SDK_OPTIONS: Final = re.compile(r" \(set `[^)]*\)")
"""The transport's advice on TLS, which names the options for Ostraka instead of those for etcd."""


class SourceError(Exception):
    """etcd cannot be imported as it is. The message names the problem and the remedy."""


class SourceUnavailable(SourceError):
    """No member of etcd has responded in time."""


class ResponseTooLarge(SourceError):
    """A response exceeds the size that the transport accepts."""


class Login(NamedTuple):
    """The credentials of one of etcd's users."""

    user: str
    password: Secret


class EtcdTransport(Protocol):
    """The part of `GrpcTransport` that is needed to call etcd."""

    async def open_call(self, address: str, method: str, token: str | None) -> Stream:
        """Start a streaming call."""

    async def unary(
        self, address: str, method: str, request: bytes, timeout: float, *, token: str | None = None
    ) -> bytes:
        """Make a unary call."""


def parse_endpoints(text: str, *, has_tls_files: bool) -> tuple[list[str], bool]:
    """Return the addresses in a list of etcd's endpoints, and whether they use TLS. Raises ValueError."""
    addresses = list[str]()
    schemes = set[str]()
    for endpoint in several(text):
        scheme, _, address = endpoint.rpartition("://")
        if scheme.lower() not in ("", "http", "https"):
            raise ValueError(f"{endpoint!r} has the unsupported scheme {scheme}: use http://, https:// or no scheme")
        schemes.add(scheme.lower())
        addresses.append(written(*host_and_port(address, DEFAULT_PORT)))
    if not addresses:
        raise ValueError("no endpoint was given: pass a client URL of etcd, such as https://etcd1:2379")
    uses_tls = has_tls_files or "https" in schemes
    if uses_tls and "http" in schemes:
        raise ValueError("an http:// endpoint cannot be combined with TLS files or https:// endpoints: use one scheme")
    return list(dict.fromkeys(addresses)), uses_tls


class Etcd:
    """A client of one etcd cluster that only reads. Its methods raise SourceError."""

    def __init__(
        self, transport: EtcdTransport, addresses: Sequence[str], login: Login | None, clock: Clock, timeout_s: float
    ) -> None:
        """Create a client. `timeout_s` limits the first contact, so that a wrong address is reported soon."""
        self.cluster_id: int | None = None
        """The id of the cluster, once it has responded."""
        self._transport = transport
        self._addresses = addresses
        self._login = login
        self.clock = clock
        self._timeout_s = timeout_s
        self._address = addresses[0]
        self._token: ForeignToken | None = None

    async def call[Response: Message](self, method: Method[Response], request: Message) -> Response:
        """Make a unary call."""
        return await self._retry(lambda address: self._unary(address, method, request, self._token))

    async def watch(
        self, request: pb.WatchCreateRequest, consume: Callable[[pb.WatchResponse], Awaitable[bool]]
    ) -> None:
        """Pass the responses of a watch to `consume` until it returns True. After a failure, the watch starts again."""

        async def follow(address: str) -> None:
            with closing(await self._transport.open_call(address, _WATCH.path, self._token)) as stream:
                await stream.send(pb.WatchRequest(create_request=request).SerializeToString())
                while True:
                    response = _WATCH.parse(await stream.receive())
                    if response.compact_revision:
                        raise _error(Status.OUT_OF_RANGE, "the revision of the import has been compacted")
                    if response.canceled:
                        raise _error(Status.UNAVAILABLE, f"the watch was cancelled: {response.cancel_reason}")
                    if await consume(response):
                        return

        async def attempt(address: str) -> None:
            if not await within(self.clock, self.clock.now() + self._timeout_s, follow(address)):
                raise _error(Status.DEADLINE_EXCEEDED, "the watch has not caught up in time")

        await self._retry(attempt)

    async def _retry[T](self, attempt: Callable[[str], Awaitable[T]]) -> T:
        """Repeat a read until it succeeds or time runs out. Every member is tried at least once."""
        retry = Retry(self.clock, _BACKOFF, limit_s=self._timeout_s)
        problems = dict[str, str]()
        while True:
            address = self._address
            try:
                await self._log_in(address)
                return await attempt(address)
            except TransportError as failed:
                code = statuses.original_status(failed.error)
                message = failed.error.detail.original_message or failed.error.message

            _raise_if_permanent(address, code, message)

            # The next attempt goes to the next member, and logs in again, because the token may have expired.
            problems[address] = f"{address} ({_SDK_OPTIONS.sub('', message)})"
            self._token = None
            next_index = (self._addresses.index(address) + 1) % len(self._addresses)
            self._address = self._addresses[next_index]
            has_time_left = await retry.pause()
            has_tried_all = self._address in problems
            if has_tried_all and not has_time_left:
                raise SourceUnavailable(
                    f"etcd is unavailable at {', '.join(problems.values())}: check the endpoints, their scheme, and "
                    "--etcd-ca, --etcd-cert and --etcd-key"
                )

    async def _log_in(self, address: str) -> None:
        """Get a token if one is needed. If etcd has authentication disabled, drop the login for all later requests."""
        if self._login is not None and self._token is None:
            request = pb.AuthenticateRequest(name=self._login.user, password=self._login.password)
            try:
                response = await self._unary(address, _AUTHENTICATE, request, token=None)
                self._token = ForeignToken(response.token)
            except TransportError as failed:
                if "authentication is not enabled" not in failed.error.message:
                    raise
                self._login = None

    async def _unary[Response: Message](
        self, address: str, method: Method[Response], request: Message, token: str | None
    ) -> Response:
        """Make one attempt. A response also sets `cluster_id`, and raises the timeout to at least `TIMEOUT_S_MIN`."""
        data = request.SerializeToString()
        response = method.parse(await self._transport.unary(address, method.path, data, self._timeout_s, token=token))

        header = getattr(response, "header", None)
        if header is not None:
            if self.cluster_id not in (None, header.cluster_id):
                raise SourceError(f"{address} belongs to another etcd cluster: pass the endpoints of one cluster")
            self.cluster_id = header.cluster_id
            self._timeout_s = max(self._timeout_s, TIMEOUT_S_MIN)
        return response


def _raise_if_permanent(address: str, code: int, message: str) -> None:
    """Raise SourceError with a remedy, unless a retry can cure this error of etcd."""
    if code in _TRANSIENT or any(part in message for part in _TRANSIENT_MESSAGES):
        return

    remedy = next((text for part, text in _REMEDIES.items() if part in message), _OTHER_REMEDY)
    error_class = ResponseTooLarge if code == Status.RESOURCE_EXHAUSTED else SourceError
    raise error_class(f"a request to etcd at {address} has failed ({message}): {remedy}")


def _error(code: Status, message: str) -> TransportError:
    return TransportError(to_wire(code, message))
