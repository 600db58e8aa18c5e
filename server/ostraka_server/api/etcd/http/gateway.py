"""Routes HTTP requests to the methods of etcd's API, and writes their results and errors as JSON."""

import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from http import HTTPStatus
from itertools import chain
from math import inf
from typing import Any, Final

from google.protobuf.message import Message

from ostraka._util.clock import Clock, next_turn, time_limit
from ostraka.errors import Status
from ostraka_server.api.capacity import LongRpcs, is_request, only_waits
from ostraka_server.api.etcd.auth import authorization_of
from ostraka_server.api.etcd.errors import EtcdError, Known, deadline_exceeded
from ostraka_server.api.etcd.front_end import EtcdApi, admission_error, is_read
from ostraka_server.api.etcd.http.encoding import encode
from ostraka_server.api.etcd.http.probes import Handler, Probes, Query, json_page
from ostraka_server.api.etcd.http.requests import Requests
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large.parts import Parted
from ostraka_server.api.etcd.methods import Method
from ostraka_server.api.grpc.context import size_of
from ostraka_server.api.grpc.interceptor import MethodStats, RpcStats
from ostraka_server.api.http.pages import PROMETHEUS_TEXT
from ostraka_server.api.http.server import JSON, Exchange, Headers, HttpError, InvalidHttp, Page
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import ResponseBacklog
from ostraka_server.services.access.guard import ClientCaller, Guard, client_caller

PREFIXES: Final = ("/v3/", "/v3beta/", "/v3alpha/")

JOINED_BYTES_MAX: Final = 4 << 20
"""The size up to which a result of a stream is encoded completely before it is sent."""

_HTTP_STATUSES: Final[Mapping[Status, HTTPStatus]] = {
    Status.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Status.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Status.ABORTED: HTTPStatus.CONFLICT,
    Status.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Status.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Status.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}
"""The HTTP status for each gRPC status. Any other is 500."""

_KINDS: Final = {(False, False): "unary", (False, True): "server_stream", (True, True): "bidi_stream"}
"""The kind of a method in the metrics, by whether its requests and its responses are streams."""

_TIMEOUT: Final = re.compile(r"([0-9]{1,12})([HMSmun])")
_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_METADATA_PREFIX: Final = "grpc-metadata-"
_OK: Final = 0

log = logging.getLogger("ostraka.etcd")


class JsonGateway:
    """Serves every method in etcd's table as JSON, and the probes and metrics. Implements `server.Application`."""

    headers: Headers = (("X-Content-Type-Options", "nosniff"),)

    def __init__(
        self,
        api: EtcdApi,
        guard: Guard,
        limits: Limits,
        clock: Clock,
        stats: RpcStats,
        metrics: Callable[[], Awaitable[bytes]],
        setting: str,
    ) -> None:
        """Create the gateway for the port that `setting` names.

        Its calls are counted in `stats`, under the names of their gRPC methods. `metrics` returns Prometheus text.
        """
        self.setting = setting
        self._metrics = metrics
        self._api = api
        self._guard = guard
        self._limits = limits
        self._clock = clock
        self._stats = stats
        self._routes = {
            prefix + path: method for method in api.methods for path in method.json_paths for prefix in PREFIXES
        }
        self._pages: Mapping[str, Handler] = {**Probes(api, guard).pages, "/metrics": self._metrics_page}
        self._running = 0
        self._long_rpcs = LongRpcs(limits)

    def identify(self, exchange: Exchange) -> ClientCaller:
        return self._guard.caller(exchange.peer.credentials(authorization_of(_metadata(exchange))))

    def describe(self, error: HttpError) -> Page:
        if isinstance(error, InvalidHttp) and self.setting != "listen_etcd":
            error = HttpError(error.status, f"{error}: this port serves JSON, and gRPC clients must use listen_etcd")
        return _error_page(error.status, _translate(error))

    async def serve(self, exchange: Exchange) -> None:
        method = self._routes.get(exchange.path)
        page_handler = self._pages.get(exchange.path)
        allowed = ("POST",) if page_handler is None else ("GET", "HEAD")
        if method is None and page_handler is None:
            error = EtcdError(Status.NOT_FOUND, "no such path: this port serves etcd's v3 API, such as /v3/kv/range")
            await _send_error(exchange, error)
        elif exchange.method not in allowed:
            error = EtcdError(Status.UNIMPLEMENTED, f"this path does not support the HTTP method: use {allowed[0]}")
            await _send_error(exchange, error, HTTPStatus.METHOD_NOT_ALLOWED, [("Allow", ", ".join(allowed))])
        elif method is not None:
            await self._call(method, exchange)
        elif page_handler is not None:
            await exchange.respond(await page_handler(exchange.query()))

    async def _metrics_page(self, query: Query) -> Page:
        return Page(HTTPStatus.OK, PROMETHEUS_TEXT, await self._metrics())

    async def _call(self, method: Method, exchange: Exchange) -> None:
        """Run one call and send its outcome. A call whose client goes away is counted as cancelled."""
        exchange.backlog.method = method.path
        exchange.backlog.is_unary = not method.streams_responses
        exchange.backlog.count_running = self._count_running

        stats = self._stats_of(method)
        stats.started += 1
        started_at = self._clock.now()

        caller = client_caller()
        assert caller is not None, "the server runs each request as the caller that `identify` returns"
        code: int = Status.CANCELLED
        messages: list[object] = []
        try:
            with ExitStack() as cleanup:
                # `push` passes on the exception, if any, with which the call has ended.
                cleanup.push(lambda kind, error, traceback: caller.close(messages, error))
                self._admit(method, exchange, caller, cleanup)
                await self._run(method, exchange, cleanup, messages)
            code = _OK
        except Exception as failure:
            error = _translate(failure)
            code = error.code
            await caller.push_back()
            await _send_error(exchange, error, failure.status if isinstance(failure, HttpError) else None)
            del error  # Its traceback refers to this frame, which would form a reference cycle.
        finally:
            if exchange.backlog.was_ended:  # This node has ended the call, because its client had stopped reading.
                code = Status.UNAVAILABLE
            stats.handled[code] += 1
            stats.seconds.observe(self._clock.now() - started_at)

    def _stats_of(self, method: Method) -> MethodStats:
        stats = self._stats.get(method.path)
        if stats is None:
            stats = MethodStats(_KINDS[method.streams_requests, method.streams_responses])
            self._stats[method.path] = stats
        return stats

    def _admit(self, method: Method, exchange: Exchange, caller: ClientCaller, cleanup: ExitStack) -> None:
        """Count a call as running until `cleanup`, or raise the error that rejects it before its body is read."""
        if exchange.header("origin") or exchange.header("sec-fetch-site"):
            # Browsers add these headers, and a page cannot remove them. It could otherwise use the browser's access,
            # such as its client certificates, or reach this port by DNS rebinding. The content type is no evidence,
            # because `curl -d` sends that of a form.
            raise EtcdError(
                Status.PERMISSION_DENIED,
                "requests from web pages are not allowed: omit the Origin and Sec-Fetch-Site headers",
            )
        rejection = caller.open(method.path, is_stream=method.streams_responses)
        if rejection is not None:
            raise admission_error(rejection)

        if is_request(method.path, is_stream=method.streams_responses):
            self._admit_request(cleanup)
        else:
            self._admit_long_rpc(method.path, exchange, cleanup)
        self._api.check_enabled(method)

    def _admit_request(self, cleanup: ExitStack) -> None:
        if self._running >= self._limits.requests_allowed:
            self._stats.rejected += 1
            raise Known.TOO_MANY_REQUESTS.error()
        self._count_running(1)
        cleanup.callback(self._count_running, -1)

    def _admit_long_rpc(self, path: str, exchange: Exchange, cleanup: ExitStack) -> None:
        if only_waits(path) and not exchange.allows_waiting():
            raise Known.TOO_MANY_REQUESTS.error()
        if self._long_rpcs.enter(path, exchange.peer.address) is not None:
            self._stats.rejected += 1
            raise Known.TOO_MANY_REQUESTS.error()
        cleanup.callback(self._long_rpcs.leave, path, exchange.peer.address)

    def _count_running(self, change: int) -> None:
        self._running += change

    async def _run(self, method: Method, exchange: Exchange, cleanup: ExitStack, messages: list[object]) -> None:
        """Execute a call and send its responses.

        A unary call appends its request and its response to `messages` as soon as they exist, because
        `ClientCaller.close` needs them even if a later step fails.
        """

        def when_sent(callback: Callable[[], None]) -> None:
            cleanup.callback(callback)

        rpc = EtcdRpc(
            deadline=self._clock.now() + _timeout_s(exchange),
            requires_leader=("hasleader", "true") in _metadata(exchange),
            is_json=True,
            when_sent=when_sent,
            backlog=lambda: exchange.backlog,
        )
        if method.streams_responses:
            await self._run_stream(method, exchange, rpc)
            return

        run: Callable[[Any, EtcdRpc], Any] = method.run
        requests = Requests(exchange, method.request_type, self._limits.request_bytes_max, self._clock)
        async with self._time_limit(rpc.deadline):
            request = await requests.only()
            messages.append(request)
            response = await run(request, rpc)
            size = size_of(response)
            if exchange.backlog.must_wait_for(size) and is_read(method.path, request):
                # A read can be repeated, so its response is dropped while it waits for memory.
                del response
                await exchange.backlog.wait_for(size)
                response = await run(request, rpc)

        messages.append(response)
        with _counted_in(exchange.backlog, response):
            await _send_response(exchange, response)

    async def _run_stream(self, method: Method, exchange: Exchange, rpc: EtcdRpc) -> None:
        """Execute a call whose responses are a stream, and send each of them."""
        run: Callable[[Any, EtcdRpc], Any] = method.run
        requests = Requests(exchange, method.request_type, self._limits.request_bytes_max, self._clock)
        async with self._time_limit(rpc.deadline):
            argument = requests if method.streams_requests else await requests.only()
            async with aclosing(run(argument, rpc)) as results:
                async for result in results:
                    with _counted_in(exchange.backlog, result):
                        await _send_stream_response(exchange, result)
        await exchange.end_chunks()

    def _time_limit(self, deadline: float) -> AbstractAsyncContextManager[None]:
        return nullcontext() if deadline == inf else _failing_at(self._clock, deadline)


@asynccontextmanager
async def _failing_at(clock: Clock, deadline: float) -> AsyncIterator[None]:
    try:
        async with time_limit(clock, deadline - clock.now()):
            yield
    except TimeoutError:
        raise deadline_exceeded() from None


def _metadata(exchange: Exchange) -> Iterator[tuple[str, str]]:
    """Yield the gRPC metadata that the headers of a request stand for."""
    for name, values in exchange.headers.items():
        if name == "authorization" or name.startswith(_METADATA_PREFIX):
            yield from ((name.removeprefix(_METADATA_PREFIX), value) for value in values)


def _timeout_s(exchange: Exchange) -> float:
    """Return the timeout in the Grpc-Timeout header, or infinity if the header is missing or, as in etcd, zero."""
    values = exchange.header("grpc-timeout")
    if not values:
        return inf
    found = _TIMEOUT.fullmatch(values[0])
    if found is None:
        raise EtcdError(Status.INVALID_ARGUMENT, "invalid Grpc-Timeout: send a number and a unit, such as 5S or 500m")
    amount, unit = found.groups()
    timeout_s = int(amount) * _UNITS_S[unit]
    return timeout_s or inf


@contextmanager
def _counted_in(backlog: ResponseBacklog, response: Message | Parted[Any]) -> Iterator[None]:
    """Count a response toward the backlog while it is being encoded and sent."""
    size = size_of(response)
    backlog.add(size)
    backlog.finish()  # If `_run` has waited for memory with `wait_for`, this releases that reservation.
    try:
        yield
    finally:
        backlog.add(-size)


async def _send_response(exchange: Exchange, response: Message | Parted[Any]) -> None:
    """Send the response of a unary call. A large one is encoded only as fast as the client reads it."""
    pieces = encode(response)
    first = next(pieces)
    second = next(pieces, None)
    if second is None:  # The response has only one piece, so it needs no chunks.
        return await exchange.respond(Page(HTTPStatus.OK, JSON, first))
    for piece in chain((first, second), pieces):
        await exchange.send_chunk(piece)
        await next_turn()
    await exchange.end_chunks()


async def _send_stream_response(exchange: Exchange, result: Message | Parted[Any]) -> None:
    """Send one response of a stream as one chunk, because some clients parse each chunk as one document.

    A large response is encoded twice, because the size of a chunk is sent first.
    """
    before = b'{"result":'
    after = b"}\n"
    size = 0
    parts: list[bytes] = []
    for piece in encode(result):
        size += len(piece)
        if size <= JOINED_BYTES_MAX:
            parts.append(piece)
        await next_turn()
    if size <= JOINED_BYTES_MAX:
        await exchange.send_chunk(b"".join((before, *parts, after)))
    else:
        await exchange.send_long_chunk(len(before) + size + len(after), chain((before,), encode(result), (after,)))


async def _send_error(
    exchange: Exchange, error: EtcdError, status: HTTPStatus | None = None, headers: Headers = ()
) -> None:
    """Send an error as the whole response, or as the last chunk of a stream that has started."""
    status = status or _HTTP_STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if not exchange.has_responded:
        await exchange.respond(_error_page(status, error), headers)
        return
    details = {"grpc_code": error.code, "http_code": status, "message": error.message, "http_status": status.phrase}
    await exchange.send_chunk(json_page(status, {"error": details}).body + b"\n")
    await exchange.end_chunks()


def _translate(error: Exception) -> EtcdError:
    """Return the error for the client. An unexpected exception is also logged."""
    if isinstance(error, EtcdError):
        return error
    if isinstance(error, HttpError):
        is_unauthorized = error.status is HTTPStatus.UNAUTHORIZED
        return EtcdError(Status.UNAUTHENTICATED if is_unauthorized else Status.INVALID_ARGUMENT, error.message)
    log.error("a call of etcd's API failed unexpectedly", exc_info=error)
    return EtcdError(Status.UNKNOWN, "internal error, so the outcome is unknown: see the node's log")


def _error_page(status: HTTPStatus, error: EtcdError) -> Page:
    return json_page(status, {"error": error.message, "message": error.message, "code": error.code})
