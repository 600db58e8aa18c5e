"""Constructs the gRPC services of the `ostraka.v1` API and registers them with a gRPC server."""

from __future__ import annotations

from random import Random

import grpc

from ostraka.clock import Clock
from ostraka.v1 import (
    access_pb2,
    backup_pb2,
    check_pb2,
    cluster_pb2,
    exchange_pb2,
    kv_pb2,
    lease_pb2,
    lock_pb2,
    recovery_pb2,
    restore_pb2,
    session_pb2,
    watch_pb2,
)
from ostraka.v1.access_pb2_grpc import add_AccessServicer_to_server
from ostraka.v1.backup_pb2_grpc import add_BackupServicer_to_server
from ostraka.v1.check_pb2_grpc import add_CheckServicer_to_server
from ostraka.v1.cluster_pb2_grpc import add_ClusterServicer_to_server
from ostraka.v1.kv_pb2_grpc import add_KVServicer_to_server
from ostraka.v1.lease_pb2_grpc import add_LeaseServicer_to_server
from ostraka.v1.lock_pb2_grpc import add_LockServicer_to_server
from ostraka.v1.recovery_pb2_grpc import add_RecoveryServicer_to_server
from ostraka.v1.restore_pb2_grpc import add_RestoreServicer_to_server
from ostraka.v1.session_pb2_grpc import add_SessionServicer_to_server
from ostraka.v1.watch_pb2_grpc import add_WatchServicer_to_server
from ostraka_server.access.audit import AuditLog
from ostraka_server.access.source import PolicySource
from ostraka_server.api.v1.access_service import AccessService
from ostraka_server.api.v1.backup_service import BackupService
from ostraka_server.api.v1.check_service import CheckService
from ostraka_server.api.v1.cluster_service import ClusterService
from ostraka_server.api.v1.command_services import KvService, LeaseService, LockService, SessionService
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.api.v1.recovery_service import RecoveryService
from ostraka_server.api.v1.restore_service import RestoreService
from ostraka_server.api.v1.watch_service import WatchService
from ostraka_server.config import Limits
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.peers.founding import Founding
from ostraka_server.status.node_load import NodeLoad
from ostraka_server.status.node_status import NodeStatus


class Services:
    """All gRPC services of the `ostraka.v1` API."""

    files = tuple(
        module.DESCRIPTOR
        for module in (
            kv_pb2,
            watch_pb2,
            lease_pb2,
            lock_pb2,
            session_pb2,
            exchange_pb2,
            cluster_pb2,
            recovery_pb2,
            check_pb2,
            backup_pb2,
            restore_pb2,
            access_pb2,
        )
    )

    def __init__(
        self,
        gateway: Gateway,
        status: NodeStatus,
        load: NodeLoad,
        limits: Limits,
        clock: Clock,
        random: Random,
        policy: PolicySource,
        audit: AuditLog,
        founding: Founding,
    ) -> None:
        self.kv = KvService(gateway, clock)
        self.watch = WatchService(gateway, limits, clock)
        self.lease = LeaseService(gateway, clock, random)
        self.lock = LockService(gateway, clock, random)
        self.session = SessionService(gateway)
        self.exchange = ExchangeService(gateway, limits, clock, random, load)
        self.cluster = ClusterService(status, gateway, founding)
        self.recovery = RecoveryService(status, gateway)
        self.check = CheckService(status, gateway)
        self.backup = BackupService(status, gateway)
        self.access = AccessService(status, gateway, policy, audit)
        self.restore = RestoreService(status, self.access, self.cluster)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register every service with `server`."""
        add_KVServicer_to_server(self.kv, server)
        add_WatchServicer_to_server(self.watch, server)
        add_LeaseServicer_to_server(self.lease, server)
        add_LockServicer_to_server(self.lock, server)
        add_SessionServicer_to_server(self.session, server)
        server.add_generic_rpc_handlers((self.exchange.handler(),))
        add_ClusterServicer_to_server(self.cluster, server)
        add_RecoveryServicer_to_server(self.recovery, server)
        add_CheckServicer_to_server(self.check, server)
        add_BackupServicer_to_server(self.backup, server)
        add_RestoreServicer_to_server(self.restore, server)
        add_AccessServicer_to_server(self.access, server)
