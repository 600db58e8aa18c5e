"""The service grpc.health.v1: for this node, for each of its services, and for each shard (`shard-<number>`).

A shard is SERVING if this node's replica reaches a quorum. The node and its services are SERVING if at least one shard
is SERVING and the node is healthy: it has finished starting, and its links work (`peers/links.py`). One shard that has
lost its quorum must not take every node out of rotation, but a node that is cut off must leave it. Nothing is SERVING
before the cluster is formed or while the node is stopping.

grpcio-health-checking's own servicer is not used: there the end of one Watch leaves the others of its service waiting
for ever, and statuses are pushed into it one by one. Here they are read when asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from ostraka_server.shard.group import Group
from ostraka_server.shard.readiness import reaches_quorum

NODE = ""
"""The name that stands for the node itself."""

SERVING: int = HealthCheckResponse.SERVING
NOT_SERVING: int = HealthCheckResponse.NOT_SERVING
UNKNOWN: int = HealthCheckResponse.SERVICE_UNKNOWN


class Health:
    """One node's servicer."""

    def __init__(self, services: Iterable[str], is_healthy: Callable[[], bool] = lambda: True) -> None:
        """`is_healthy` is `NodeStatus.is_healthy`. Call `refresh` whenever its result may have changed."""
        self._is_healthy = is_healthy
        self._was_healthy = False
        self._names = {NODE, *services}
        self._shards: dict[str, Group] = {}
        self._retired = False
        self._changed = asyncio.Event()

    def serve(self, group: Group) -> None:
        """The node serves this group, too, from now on."""
        self._shards[f"shard-{group.shard}"] = group
        group.listeners.append(self._wake_watchers)
        self._wake_watchers()

    def refresh(self) -> None:
        """Notify the watchers if the result of `is_healthy` has changed."""
        is_healthy = self._is_healthy()
        if is_healthy != self._was_healthy:
            self._was_healthy = is_healthy
            self._wake_watchers()

    def retire(self) -> None:
        """The node takes nothing any more."""
        self._retired = True
        self._wake_watchers()

    def status(self, name: str) -> int:
        """A HealthCheckResponse.ServingStatus: what is known now."""
        if name in self._names:
            serving = any(map(reaches_quorum, self._shards.values())) and self._is_healthy()
        elif (group := self._shards.get(name)) is not None:
            serving = reaches_quorum(group)
        else:
            return UNKNOWN
        return SERVING if serving and not self._retired else NOT_SERVING

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the handler for Check and Watch. Other methods fail with UNIMPLEMENTED.

        The generated `add_HealthServicer_to_server` is not used. It requires every method that the installed version
        of grpcio-health-checking defines, and newer versions define more.
        """
        codec = (HealthCheckRequest.FromString, HealthCheckResponse.SerializeToString)
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Check": grpc.unary_unary_rpc_method_handler(self.Check, *codec),
            "Watch": grpc.unary_stream_rpc_method_handler(self.Watch, *codec),
        }
        return grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)

    async def Check(self, request: HealthCheckRequest, context: Any) -> HealthCheckResponse:
        status = self.status(request.service)
        if status == UNKNOWN:
            known = ", ".join(sorted((*self._names - {NODE}, *self._shards)))
            await context.abort(
                grpc.StatusCode.NOT_FOUND, f"unknown service {request.service[:80]!r}; the known services are: {known}"
            )
        return HealthCheckResponse(status=status)

    async def Watch(self, request: HealthCheckRequest, context: Any) -> None:
        """The status now and at each change, until the client goes."""
        told = None
        while True:
            changed = self._changed  # taken before the status is: no change falls in between
            status = self.status(request.service)
            if status != told:
                await context.write(HealthCheckResponse(status=status))
                told = status
            await changed.wait()

    def _wake_watchers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
