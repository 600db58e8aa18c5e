"""The Recovery service. `recovery/recovery.py` executes its RPCs."""

from __future__ import annotations

from typing import Any, TypeVar

from ostraka.v1 import recovery_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.recovery_pb2_grpc import RecoveryServicer
from ostraka_server.api.grpc.context import Context, abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.recovery.recovery import Recovery
from ostraka_server.status.node_status import NodeStatus

Response = TypeVar("Response", pb.RecoverResponse, pb.InspectResponse, pb.ReadLogResponse)

RECOVER_TIMEOUT_S = 10.0


class RecoveryService(RecoveryServicer):
    """Implements `ostraka.v1.Recovery`, the gRPC service that recovers a cluster from the loss of a quorum."""

    def __init__(self, status: NodeStatus, gateway: Gateway) -> None:
        self._status = status
        self._gateway = gateway
        self.recovery: Recovery | None = None
        """Set while the node's replicas are running."""

    async def Recover(self, request: pb.RecoverRequest, context: Any) -> pb.RecoverResponse:
        recovery = await self._running(context)
        return await self._respond(context, await recovery.recover(request, timeout_s(context, RECOVER_TIMEOUT_S)))

    async def Inspect(self, request: pb.InspectRequest, context: Any) -> pb.InspectResponse:
        return await self._respond(context, await (await self._running(context)).survivor.inspect())

    async def ReadLog(self, request: pb.ReadLogRequest, context: Any) -> pb.ReadLogResponse:
        return await self._respond(context, await (await self._running(context)).read_log(request))

    async def _running(self, context: Context) -> Recovery:
        if self.recovery is None:
            await abort(context, (self._gateway.rejection or errors.loading()).error)
        return self.recovery

    async def _respond(self, context: Context, result: Response | Reply) -> Response:
        if isinstance(result, Reply):
            await abort(context, result.error)
        result.header.CopyFrom(self._status.header)
        return result
