"""The Restore service, which writes a backup's cluster settings. The other steps of a restore are commands."""

from __future__ import annotations

from typing import Any

from ostraka.clock import Clock
from ostraka.v1 import restore_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.restore_pb2_grpc import RestoreServicer
from ostraka_server.api.grpc.context import abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.cluster.restored_settings import write_settings
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.status.node_status import NodeStatus

DEFAULT_TIMEOUT_S = 10.0


class RestoreService(RestoreServicer):
    """Implements `ostraka.v1.Restore`. Any node serves it."""

    def __init__(self, status: NodeStatus, gateway: Gateway, clock: Clock) -> None:
        self._status = status
        self._gateway = gateway
        self._clock = clock

    async def WriteSettings(self, request: pb.RestoreSettingsRequest, context: Any) -> pb.RestoreSettingsResponse:
        serving = self._status.serving()
        if serving is None or self._gateway.rejection is not None:
            await abort(context, (self._gateway.rejection or errors.loading()).error)
        system, seconds = serving.replicas.groups[SYSTEM_GROUP], timeout_s(context, DEFAULT_TIMEOUT_S)
        result = await write_settings(request, system, serving.control.admin, self._clock, seconds)
        if isinstance(result, Reply):
            await abort(context, result.error)
        result.header.CopyFrom(self._status.header)
        return result
