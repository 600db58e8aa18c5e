"""Combines the services of a client API with health, load reports and reflection."""

from collections.abc import Sequence
from typing import Protocol

from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health_pb2

from ostraka_server.api.grpc.handlers import Handlers
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.reflection import Reflection


class FrontEnd(Protocol):
    """The gRPC services of one client protocol, such as `ostraka.v1`."""

    @property
    def files(self) -> Sequence[FileDescriptor]:
        """The `.proto` files that define the services. Health checks and reflection list these services."""

    def handlers(self) -> Handlers:
        """Return the handlers of all services."""


def service_names(front_end: FrontEnd) -> list[str]:
    """Return the fully qualified names of the gRPC services of a client API, such as `ostraka.v1.KV`."""
    return [service.full_name for file in front_end.files for service in file.services_by_name.values()]


def all_handlers(front_end: FrontEnd, health: Health, load: LoadService, *, reflection: bool) -> Handlers:
    """Return the handlers of a client API, and those of health, load reports and reflection."""
    handlers = front_end.handlers() | health.handlers() | load.handlers()
    if reflection:
        handlers |= Reflection((*front_end.files, health_pb2.DESCRIPTOR)).handlers()
    return handlers
