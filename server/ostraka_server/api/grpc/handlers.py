"""The handlers of gRPC methods, which the services give to the engine."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from ostraka_server.api.grpc.context import Context


class Handler(NamedTuple):
    """The function that serves one gRPC method, and the encoding of its messages."""

    run: Callable[[Any, Context], Any]
    """Takes the request, or an asynchronous iterator if the requests stream.

    It returns the response. If the responses stream, it yields them or passes them to `Context.write`.
    """
    parse: Callable[[bytes], Any] | None = None
    """Without it, `run` receives bytes."""
    serialize: Callable[[Any], bytes] | None = None
    """Without it, `run` must respond with bytes."""
    streams_requests: bool = False
    streams_responses: bool = False


type Handlers = dict[str, Handler]
"""Handlers by the path of their method, which has the form `/package.Service/Method`."""


def in_service(service: str, by_name: Mapping[str, Handler]) -> Handlers:
    """Return the handlers of a service, given its fully qualified name and the handlers by the name of their method."""
    return {f"/{service}/{name}": handler for name, handler in by_name.items()}


def handlers_of(service: str, implementation: object) -> Handlers:
    """Return the handlers of a service whose `.proto` file has been imported, given its fully qualified name.

    For each RPC of the service, `implementation` must have a method of the same name.
    """
    by_name = {
        method.name: Handler(
            getattr(implementation, method.name),
            GetMessageClass(method.input_type).FromString,
            GetMessageClass(method.output_type).SerializeToString,
            streams_requests=method.client_streaming,
            streams_responses=method.server_streaming,
        )
        for method in descriptor_pool.Default().FindServiceByName(service).methods
    }
    return in_service(service, by_name)
