"""Constructs the gRPC services of the `ostraka.v1` API and registers them with a gRPC server."""

from collections import defaultdict
from functools import partial
from random import Random
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from ostraka._util.clock import Clock
from ostraka.v1 import exchange_pb2, kv_pb2, lease_pb2, lock_pb2, queue_pb2, reservation_pb2, session_pb2, watch_pb2
from ostraka.v1.kv_pb2_grpc import add_KVServicer_to_server
from ostraka.v1.lease_pb2_grpc import add_LeaseServicer_to_server
from ostraka.v1.lock_pb2_grpc import add_LockServicer_to_server
from ostraka.v1.queue_pb2_grpc import add_QueueServicer_to_server
from ostraka.v1.reservation_pb2_grpc import add_ReservationsServicer_to_server
from ostraka.v1.session_pb2_grpc import add_SessionServicer_to_server
from ostraka.v1.watch_pb2_grpc import add_WatchServicer_to_server
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.admin.methods import METHODS, Method
from ostraka_server.api.grpc.context import Context, abort, seconds_left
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

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register every service with `server`."""
        add_KVServicer_to_server(self.kv, server)
        add_WatchServicer_to_server(self.watch, server)
        add_LeaseServicer_to_server(self.lease, server)
        add_LockServicer_to_server(self.lock, server)
        add_QueueServicer_to_server(self.queue, server)
        add_ReservationsServicer_to_server(self.reservations, server)
        add_SessionServicer_to_server(self.session, server)
        server.add_generic_rpc_handlers((self.exchange.handler(),))
        add_admin_services(self._admin, server)


def add_admin_services(admin: Dispatcher, server: grpc.aio.Server) -> None:
    """Register the RPCs of `admin/methods.py` with `server`."""
    services: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for method in _ADMIN_METHODS:
        name = method.path.rpartition("/")[2]
        services[method.service][name] = grpc.unary_unary_rpc_method_handler(
            partial(_serve, admin, method), method.request_type.FromString, method.response_type.SerializeToString
        )

    handlers = [grpc.method_handlers_generic_handler(service, methods) for service, methods in services.items()]
    server.add_generic_rpc_handlers(handlers)


async def _serve(admin: Dispatcher, method: Method, request: Message, context: Context) -> Any:
    left_s = seconds_left(context)
    timeout_s = method.default_timeout_s if left_s is None else left_s
    try:
        return await admin.call(method.path, request, timeout_s)
    except RequestFailed as failed:
        error = failed.reply.error
    await abort(context, error)
