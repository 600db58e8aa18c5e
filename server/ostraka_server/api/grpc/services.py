"""What a client's port serves: the API, health, and reflection of all of it."""

from __future__ import annotations

import grpc
from grpc_health.v1 import health_pb2

from ostraka.v1 import cluster_pb2, exchange_pb2, kv_pb2, lease_pb2, lock_pb2, session_pb2
from ostraka.v1.cluster_pb2_grpc import add_ClusterServicer_to_server
from ostraka.v1.kv_pb2_grpc import add_KVServicer_to_server
from ostraka.v1.lease_pb2_grpc import add_LeaseServicer_to_server
from ostraka.v1.lock_pb2_grpc import add_LockServicer_to_server
from ostraka.v1.session_pb2_grpc import add_SessionServicer_to_server
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.reflection import add_reflection
from ostraka_server.api.v1.cluster_service import ClusterService
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.api.v1.kv_service import KvService
from ostraka_server.api.v1.lease_service import LeaseService
from ostraka_server.api.v1.lock_service import LockService
from ostraka_server.api.v1.session_service import SessionService

_FILES = tuple(module.DESCRIPTOR for module in (kv_pb2, lease_pb2, lock_pb2, session_pb2, exchange_pb2, cluster_pb2))

SERVICES = tuple(service.full_name for file in _FILES for service in file.services_by_name.values())
"""The API's, by full name."""


def add_services(
    server: grpc.aio.Server,
    *,
    kv: KvService,
    lease: LeaseService,
    lock: LockService,
    session: SessionService,
    exchange: ExchangeService,
    cluster: ClusterService,
    health: Health,
    load: LoadService,
    reflection: bool,
) -> None:
    """Have `server` serve them."""
    add_KVServicer_to_server(kv, server)
    add_LeaseServicer_to_server(lease, server)
    add_LockServicer_to_server(lock, server)
    add_SessionServicer_to_server(session, server)
    server.add_generic_rpc_handlers((exchange.handler(),))
    add_ClusterServicer_to_server(cluster, server)
    server.add_generic_rpc_handlers((health.handler(),))
    server.add_generic_rpc_handlers((load.handler(),))
    if reflection:
        add_reflection(server, (*_FILES, health_pb2.DESCRIPTOR))
