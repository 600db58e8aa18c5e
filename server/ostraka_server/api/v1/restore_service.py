"""The Restore service, which writes a backup's cluster settings. The other steps of a restore are commands."""

from __future__ import annotations

from typing import Any

from ostraka._shared.etcd_prefix import PREFIX_KEY
from ostraka.v1 import restore_pb2 as pb
from ostraka.v1.cluster_pb2 import EnableEtcdRequest
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.restore_pb2_grpc import RestoreServicer
from ostraka_server.api.grpc.context import abort, timeout_s
from ostraka_server.api.v1.access_service import AccessService, set_author
from ostraka_server.api.v1.cluster_service import ClusterService
from ostraka_server.status.node_status import NodeStatus

DEFAULT_TIMEOUT_S = 10.0


class RestoreService(RestoreServicer):
    """Implements `ostraka.v1.Restore`. Any node serves it. The settings include the access policy and etcd's prefix."""

    def __init__(self, status: NodeStatus, access: AccessService, cluster: ClusterService) -> None:
        self._status = status
        self._access = access
        self._cluster = cluster

    async def WriteSettings(self, request: pb.RestoreSettingsRequest, context: Any) -> pb.RestoreSettingsResponse:
        editor = await self._access.running(context)
        set_author(request)
        prefixes = [each.value for each in request.settings if each.key == PREFIX_KEY]
        others = [KeyValue(key=each.key, value=each.value) for each in request.settings if each.key != PREFIX_KEY]
        del request.settings[:]
        request.settings.extend(others)
        result = await editor.restore(request, timeout_s(context, DEFAULT_TIMEOUT_S))
        if isinstance(result, Reply):
            await abort(context, result.error)
        for prefix in prefixes:  # The prefix may be stored only after its shard has been pinned.
            etcd = await self._cluster.running_etcd(context)
            enabled = await etcd.enable(EnableEtcdRequest(prefix=prefix), timeout_s(context, DEFAULT_TIMEOUT_S))
            if isinstance(enabled, Reply):
                await abort(context, enabled.error)
        result.header.CopyFrom(self._status.header)
        return result
