"""Constructs the gRPC services of the `ostraka.v1` API."""

from functools import partial
from random import Random
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from ostraka._util.clock import Clock
from ostraka.v1 import exchange_pb2, kv_pb2, lease_pb2, lock_pb2, queue_pb2, reservation_pb2, session_pb2, watch_pb2
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.admin.methods import METHODS, Method
from ostraka_server.api.grpc.context import Context, abort, seconds_left
from ostraka_server.api.grpc.handlers import Handler, Handlers, handlers_of
from ostraka_server.api.v1.command_services import (
    KvService,
    LeaseService,
    LockService,
    ReservationService,
    SessionService,
)
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.api.v1.queue_service import QueueService
from ostraka_server.api.v1.watch_service import WatchService
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.services.queues.queues import Queues
from ostraka_server.services.status.node_load import NodeLoad

_COMMAND_MODULES = kv_pb2, watch_pb2, lease_pb2, lock_pb2, queue_pb2, reservation_pb2, session_pb2, exchange_pb2
_ADMIN_METHODS = [method for method in METHODS.values() if method.audience is not None]


class Services:
    """All gRPC services of the `ostraka.v1` API."""

    files = (
        *(module.DESCRIPTOR for module in _COMMAND_MODULES),
        *dict.fromkeys(descriptor_pool.Default().FindFileContainingSymbol(method.service) for method in _ADMIN_METHODS),
    )

    def __init__(
        self,
        gateway: Gateway,
        admin: Dispatcher,
        queues: Queues,
        load: NodeLoad,
        limits: Limits,
        clock: Clock,
        random: Random,
    ) -> None:
        self.kv = KvService(gateway, clock)
        self.watch = WatchService(gateway, limits, clock)
        self.lease = LeaseService(gateway, clock, random)
        self.lock = LockService(gateway, clock, random)
        self.queue = QueueService(gateway, queues, clock)
        self.reservations = ReservationService(gateway, random)
        self.session = SessionService(gateway)
        self.exchange = ExchangeService(gateway, limits, clock, random, load)
        self._admin = admin

    def handlers(self) -> Handlers:
        """Return the handlers of all services."""
        services = {
            "KV": self.kv,
            "Watch": self.watch,
            "Lease": self.lease,
            "Lock": self.lock,
            "Queue": self.queue,
            "Reservations": self.reservations,
            "Session": self.session,
        }
        handlers = self.exchange.handlers() | admin_handlers(self._admin)
        for name, service in services.items():
            handlers |= handlers_of(f"ostraka.v1.{name}", service)
        return handlers


def admin_handlers(admin: Dispatcher) -> Handlers:
    """Return the handlers of the RPCs in `admin/methods.py`."""
    return {
        method.path: Handler(
            partial(_serve, admin, method), method.request_type.FromString, method.response_type.SerializeToString
        )
        for method in _ADMIN_METHODS
    }


async def _serve(admin: Dispatcher, method: Method, request: Message, context: Context) -> Any:
    left_s = seconds_left(context)
    timeout_s = method.default_timeout_s if left_s is None else left_s
    try:
        return await admin.call(method.path, request, timeout_s)
    except RequestFailed as failed:
        error = failed.reply.error
    await abort(context, error)
