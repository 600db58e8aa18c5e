"""The Backup service. `cluster/backups.py` executes its RPCs."""

from __future__ import annotations

from typing import Any, TypeVar

from ostraka.v1 import backup_pb2 as pb
from ostraka.v1.backup_pb2_grpc import BackupServicer
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.grpc.context import Context, abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.cluster.backups import Backups
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.status.node_status import NodeStatus

Response = TypeVar(
    "Response", pb.DescribeClusterResponse, pb.RecordBackupResponse, pb.ReadReplicaResponse, pb.ExportLeasesResponse
)

DEFAULT_TIMEOUT_S = 10.0


class BackupService(BackupServicer):
    """Implements `ostraka.v1.Backup`, the gRPC service with which a client makes a backup."""

    def __init__(self, status: NodeStatus, gateway: Gateway) -> None:
        self._status = status
        self._gateway = gateway
        self.backups: Backups | None = None
        """Set while the node's replicas are running."""

    async def Describe(self, request: pb.DescribeClusterRequest, context: Any) -> pb.DescribeClusterResponse:
        backups = await self._running(context)
        return await self._respond(context, await backups.describe(request, timeout_s(context, DEFAULT_TIMEOUT_S)))

    async def Record(self, request: pb.RecordBackupRequest, context: Any) -> pb.RecordBackupResponse:
        backups = await self._running(context)
        return await self._respond(context, await backups.record(request, timeout_s(context, DEFAULT_TIMEOUT_S)))

    async def DescribeNode(self, request: pb.DescribeClusterRequest, context: Any) -> pb.DescribeClusterResponse:
        return await self._respond(context, (await self._running(context)).describe_node(request))

    async def ReadReplica(self, request: pb.ReadReplicaRequest, context: Any) -> pb.ReadReplicaResponse:
        return await self._respond(context, (await self._running(context)).read_replica(request))

    async def ReadReplicaLeases(self, request: pb.ReadReplicaLeasesRequest, context: Any) -> pb.ExportLeasesResponse:
        return await self._respond(context, (await self._running(context)).read_replica_leases(request))

    async def _running(self, context: Context) -> Backups:
        if self.backups is None:
            await abort(context, (self._gateway.rejection or errors.loading()).error)
        return self.backups

    async def _respond(self, context: Context, result: Response | Reply) -> Response:
        if isinstance(result, Reply):
            await abort(context, result.error)
        if not result.header.node:  # The response to a forwarded request keeps the leader's header.
            result.header.cluster, result.header.node = self._status.header.cluster, self._status.name
        return result
