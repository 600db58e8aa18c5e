"""The Restore service, which writes a backup's cluster settings. The other steps of a restore are commands."""

from __future__ import annotations

from typing import Any

from ostraka.v1 import restore_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.restore_pb2_grpc import RestoreServicer
from ostraka_server.api.grpc.context import abort, timeout_s
from ostraka_server.api.v1.access_service import AccessService, set_author
from ostraka_server.status.node_status import NodeStatus

DEFAULT_TIMEOUT_S = 10.0


class RestoreService(RestoreServicer):
    """Implements `ostraka.v1.Restore`. Any node serves it. The settings include the access policy."""

    def __init__(self, status: NodeStatus, access: AccessService) -> None:
        self._status = status
        self._access = access

    async def WriteSettings(self, request: pb.RestoreSettingsRequest, context: Any) -> pb.RestoreSettingsResponse:
        editor = await self._access.running(context)
        set_author(request)
        result = await editor.restore(request, timeout_s(context, DEFAULT_TIMEOUT_S))
        if isinstance(result, Reply):
            await abort(context, result.error)
        result.header.CopyFrom(self._status.header)
        return result
