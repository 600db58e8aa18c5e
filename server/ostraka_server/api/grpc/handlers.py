"""Handlers of gRPC methods, taken apart and put together again around another behavior."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, TypeAlias, cast

import grpc

Context = grpc.aio.ServicerContext[Any, Any]
Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"  # generic in the stubs only

_SHAPES: Mapping[tuple[bool, bool], tuple[str, Callable[[Handler], Any], Callable[..., Handler]]] = {
    (False, False): ("unary", attrgetter("unary_unary"), grpc.unary_unary_rpc_method_handler),
    (True, False): ("client_stream", attrgetter("stream_unary"), grpc.stream_unary_rpc_method_handler),
    (False, True): ("server_stream", attrgetter("unary_stream"), grpc.unary_stream_rpc_method_handler),
    (True, True): ("bidi_stream", attrgetter("stream_stream"), grpc.stream_stream_rpc_method_handler),
}
"""By whether requests and whether responses are streams: its name, the behavior in a handler, how to make one."""


Wrapper: TypeAlias = Callable[[str, Handler], Handler]
"""Gives the handler that serves a method, `/package.Service/Method`, in place of its own."""


def add_wrapped(server: grpc.aio.Server, add: Callable[[grpc.aio.Server], object], wrappers: Sequence[Wrapper]) -> None:
    """Serve what `add` adds to a server, within these wrappers, the innermost first. Each method is wrapped once, when
    it is first called: interceptors would cost every call."""
    methods = _Methods(wrappers)
    add(cast(grpc.aio.Server, methods))
    server.add_generic_rpc_handlers((methods,))


class _Methods(grpc.GenericRpcHandler):
    """Takes services as a server does."""

    def __init__(self, wrappers: Sequence[Wrapper]) -> None:
        self._wrappers = wrappers
        self._services: list[grpc.GenericRpcHandler] = []
        self._wrapped: dict[str, Handler] = {}

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler]) -> None:
        self._services.extend(services)

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Handler]) -> None:
        """Generated code adds each service in both ways."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Handler | None:
        return self._wrapped.get(handler_call_details.method) or self._wrap(handler_call_details)

    def _wrap(self, details: grpc.HandlerCallDetails) -> Handler | None:
        handler = next(filter(None, (each.service(details) for each in self._services)), None)
        if handler is not None:
            for wrap in self._wrappers:
                handler = wrap(details.method, handler)
            self._wrapped[details.method] = handler
        return handler


def kind_of(handler: Handler) -> str:
    """unary, client_stream, server_stream or bidi_stream."""
    return _SHAPES[handler.request_streaming, handler.response_streaming][0]


def replaced(
    handler: Handler,
    around: Callable[[Callable[..., Any]], Callable[..., Any]],
    decoding: Callable[[Callable[[bytes], Any]], Callable[[bytes], Any]] | None = None,
) -> Handler:
    """The same method, served by `around(behavior)`. `decoding` does the same to what decodes a unary request."""
    _, behavior_of, make = _SHAPES[handler.request_streaming, handler.response_streaming]
    deserializer = handler.request_deserializer
    if decoding is not None and deserializer is not None and not handler.request_streaming:
        deserializer = decoding(deserializer)
    return make(around(behavior_of(handler)), deserializer, handler.response_serializer)


def timeout_s(context: Context, most: float) -> float:
    """What is left of the caller's deadline, `most` where that is more or it gave none."""
    remaining = seconds_left(context)
    return most if remaining is None else min(remaining, most)


def seconds_left(context: Context) -> float | None:
    """Until the caller's deadline, which may be now; None where it gave none."""
    return context.time_remaining()  # which may be None, though the stubs do not know that
