"""The Check service. `consistency/checker.py` executes its RPCs."""

from __future__ import annotations

from typing import Any, TypeVar

from ostraka.v1 import check_pb2 as pb
from ostraka.v1.check_pb2_grpc import CheckServicer
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.grpc.context import Context, abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.consistency.checker import Checker
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.status.node_status import NodeStatus

Response = TypeVar("Response", pb.HashRangeResponse, pb.CompareRangeResponse)

TIMEOUT_S = 30.0


class CheckService(CheckServicer):
    """Implements `ostraka.v1.Check`, the gRPC service that hashes and compares the rows of replicas."""

    def __init__(self, status: NodeStatus, gateway: Gateway) -> None:
        self._status = status
        self._gateway = gateway
        self.checker: Checker | None = None
        """Set while the node's replicas are running."""

    async def HashRange(self, request: pb.HashRangeRequest, context: Any) -> pb.HashRangeResponse:
        checker = await self._running(context)
        return await self._respond(context, await checker.nodes.hash(request, timeout_s(context, TIMEOUT_S)))

    async def CompareRange(self, request: pb.CompareRangeRequest, context: Any) -> pb.CompareRangeResponse:
        checker = await self._running(context)
        return await self._respond(context, await checker.compare(request, timeout_s(context, TIMEOUT_S)))

    async def _running(self, context: Context) -> Checker:
        if self.checker is None:
            await abort(context, (self._gateway.rejection or errors.loading()).error)
        return self.checker

    async def _respond(self, context: Context, result: Response | Reply) -> Response:
        if isinstance(result, Reply):
            await abort(context, result.error)
        if not result.HasField("header"):
            result.header.CopyFrom(self._status.header)
        return result
