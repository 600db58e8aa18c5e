"""Registers the services of a client API with a gRPC server, together with health, load reports and reflection."""

from collections.abc import Sequence
from typing import Protocol

import grpc
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health_pb2

from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.reflection import add_reflection


class FrontEnd(Protocol):
    """The gRPC services of one client protocol, such as `ostraka.v1`."""

    @property
    def files(self) -> Sequence[FileDescriptor]:
        """The `.proto` files that define the services. Health checks and reflection list these services."""

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the services with `server`."""


def service_names(front_end: FrontEnd) -> list[str]:
    """Return the fully qualified names of the gRPC services of a client API, such as `ostraka.v1.KV`."""
    return [service.full_name for file in front_end.files for service in file.services_by_name.values()]


def add_services(
    server: grpc.aio.Server, front_end: FrontEnd, health: Health, load: LoadService, *, reflection: bool
) -> None:
    """Register the services of a client API with a gRPC server, plus health, load reports and reflection."""
    front_end.add_to(server)
    server.add_generic_rpc_handlers((health.handler(), load.handler()))
    if reflection:
        add_reflection(server, (*front_end.files, health_pb2.DESCRIPTOR))
