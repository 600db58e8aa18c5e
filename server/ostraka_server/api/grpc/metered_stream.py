"""Counts the unsent responses of grpcio's streams, and ends a stream that stalls (`calls/unsent.py`).

grpcio reveals only when a write has completed, so a response counts as unsent until then.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Final

import grpc

from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.grpc.context import Context, Metered, size_of, status_code, trailers_of
from ostraka_server.api.grpc.interceptor import Handler, Interceptor
from ostraka_server.calls.unsent import ResponseBacklog, UnsentResponses

READ_BYTES_PER_S_MIN: Final = 128 << 10
"""The progress within a message is invisible, so a client is assumed to read it at this rate."""


class MeteredStreams(grpc.GenericRpcHandler):
    """Dispatches to an interceptor, and runs the methods whose responses stream with `serve_metered`."""

    def __init__(self, interceptor: Interceptor) -> None:
        self._interceptor = interceptor

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Handler | None:
        handler = self._interceptor.service(handler_call_details)
        if handler is None or not handler.response_streaming:
            return handler

        inner: Any = handler.unary_stream or handler.stream_stream
        serve = partial(_serve_with_grpcio, self._interceptor.unsent, handler_call_details.method, inner)
        if handler.request_streaming:
            return grpc.stream_stream_rpc_method_handler(
                serve, handler.request_deserializer, handler.response_serializer
            )
        return grpc.unary_stream_rpc_method_handler(serve, handler.request_deserializer, handler.response_serializer)


async def _serve_with_grpcio(
    unsent: UnsentResponses, method: str, handler: Callable[[Any, Any], Any], request: Any, context: Any
) -> None:
    # grpcio would send the headers with the first response. If that write stalled and was cancelled, grpcio would try
    # to send them again with the error, and the RPC would never end.
    await serve_metered(unsent, method, handler, request, context, partial(context.send_initial_metadata, ()))


async def serve_metered(
    unsent: UnsentResponses,
    method: str,
    handler: Callable[[Any, Any], Any],
    request: Any,
    context: Context,
    send_headers: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Run the handler of a stream, which may be an async generator, with a `Metered` context.

    `send_headers` is called before the first response is written.
    """
    stream = _MeteredStream(unsent, method, context, send_headers)
    try:
        result = handler(request, stream)
        if inspect.isasyncgen(result):
            async with aclosing(result):
                async for response in result:
                    await stream.write(response)
        else:
            await result
    except asyncio.CancelledError:
        # With an error, the cancellation comes from `_MeteredStream._end`, and that error is sent below.
        if stream.error is None:
            raise
    finally:
        stream.close()

    error = stream.error
    if error is not None:
        await context.abort(status_code(error.code), error.message, trailers_of(error))


class _MeteredStream(Metered):
    """A context whose writes are counted in a backlog. Its other methods are those of the wrapped context."""

    def __init__(
        self, unsent: UnsentResponses, method: str, context: Context, send_headers: Callable[[], Awaitable[None]] | None
    ) -> None:
        self.error: Error | None = None
        """The error with which the stream was ended because it had stalled."""
        self._context = context
        self._send_headers = send_headers
        self._task = asyncio.current_task()
        self._backlog = ResponseBacklog(unsent, context.peer(), method, end=self._end)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def backlog(self) -> ResponseBacklog:
        return self._backlog

    def report_delivery(self, callback: Callable[[bool], None]) -> None:
        callback(self.error is None)

    def code(self) -> grpc.StatusCode | None:
        return self._context.code() if self.error is None else status_code(self.error.code)

    async def write(self, message: Any) -> None:
        send_headers = self._send_headers
        if send_headers is not None:
            self._send_headers = None
            await send_headers()

        size = size_of(message)
        self._backlog.begin(size, allowance_s=size / READ_BYTES_PER_S_MIN)
        try:
            await self._context.write(message)
        finally:
            self._backlog.finish()

    def close(self) -> None:
        self._task = None
        self._backlog.close()

    def _end(self, error: Error) -> None:
        if self._task is not None:
            self.error = error
            self._task.cancel()
