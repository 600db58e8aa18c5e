"""The service grpc.health.v1: for this node, for each of its services, and for each shard (`shard-<number>`).

A shard is SERVING if this node knows its leader, whether or not the node has a replica of it. The node and its services
are SERVING if at least one shard is SERVING and the node is healthy: it has finished starting, and is not cut off from
the other nodes. One shard that has lost its quorum must not take every node out of rotation. Nothing is SERVING before
the cluster is formed or while the node is stopping.
`/readyz` is stricter: it requires every shard in which the node votes, with a lag of at most 5 s.

The servicer of grpcio-health-checking is not used. When one of its Watch RPCs ends, the other watchers of that service
stop receiving updates. It also needs every status to be pushed into it, whereas this one computes them on demand.
"""

import asyncio
from collections.abc import Callable, Iterable

from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse

from ostraka.errors import Status
from ostraka_server.api.grpc.context import Context
from ostraka_server.api.grpc.handlers import Handler, Handlers, in_service
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP, RoutingTable

NODE = ""
"""The service name with which a gRPC health check asks about the node as a whole."""

SERVING: int = HealthCheckResponse.SERVING
NOT_SERVING: int = HealthCheckResponse.NOT_SERVING
UNKNOWN: int = HealthCheckResponse.SERVICE_UNKNOWN


class Health:
    """Implements the standard gRPC health service."""

    def __init__(self, services: Iterable[str], is_healthy: Callable[[], bool] = lambda: True) -> None:
        """Report on the node and on `services`. Call `refresh` whenever the result of `is_healthy` may have changed."""
        self._is_healthy = is_healthy
        self._was_healthy = False
        self._names = {NODE, *services}
        self._shard_has_leader: dict[str, bool] = {}
        """Whether each shard has a known leader, by service name."""
        self._is_retired = False
        self._intake = IterationBudget()
        self._changed = asyncio.Event()

    def serve(self, table: RoutingTable) -> None:
        """Start answering health checks for all present and future shards, under the names `shard-<number>`."""

        def update(group: int) -> None:
            descriptor = table.descriptor(group)
            if descriptor is None:
                return
            name = f"shard-{descriptor.shard.shard}"
            has_leader = descriptor.leader is not None
            if self._shard_has_leader.get(name) != has_leader:
                self._shard_has_leader[name] = has_leader
                self._wake_watchers()

        table.subscribe(update)
        for group in (SYSTEM_GROUP, *(shard.group for shard in table.layout.shards)):
            update(group)

    def refresh(self) -> None:
        """Check the node's health again, and wake the health service's Watch RPCs if it has changed."""
        is_healthy = self._is_healthy()
        if is_healthy != self._was_healthy:
            self._was_healthy = is_healthy
            self._wake_watchers()

    def retire(self) -> None:
        """Report NOT_SERVING for everything from now on, because the node is stopping."""
        self._is_retired = True
        self._wake_watchers()

    def status(self, name: str) -> int:
        """Return the current `HealthCheckResponse.ServingStatus` of a service name."""
        if name in self._names:
            serving = any(self._shard_has_leader.values()) and self._is_healthy()
        elif name in self._shard_has_leader:
            serving = self._shard_has_leader[name]
        else:
            return UNKNOWN
        return SERVING if serving and not self._is_retired else NOT_SERVING

    def handlers(self) -> Handlers:
        """Return the handlers of Check, List and Watch. Other methods fail with UNIMPLEMENTED.

        They are not derived from the service's descriptor, because a later grpcio-health-checking may define more.
        """
        codec = (HealthCheckRequest.FromString, HealthCheckResponse.SerializeToString)
        methods = {
            "Check": Handler(self.Check, *codec),
            "List": Handler(self.List, HealthListRequest.FromString, HealthListResponse.SerializeToString),
            "Watch": Handler(self.Watch, *codec, streams_responses=True),
        }
        return in_service("grpc.health.v1.Health", methods)

    async def Check(self, request: HealthCheckRequest, context: Context) -> HealthCheckResponse:
        status = self.status(request.service)
        if status == UNKNOWN:
            known = ", ".join(sorted((*self._names - {NODE}, *self._shard_has_leader)))
            await context.abort(
                Status.NOT_FOUND, f"unknown service {request.service[:80]!r}; the known services are: {known}"
            )
        return HealthCheckResponse(status=status)

    async def List(self, request: HealthListRequest, context: Context) -> HealthListResponse:
        names = *self._names, *self._shard_has_leader
        return HealthListResponse(statuses={name: HealthCheckResponse(status=self.status(name)) for name in names})

    async def Watch(self, request: HealthCheckRequest, context: Context) -> None:
        """Stream a service's health status to the client: the current one, and then every change until cancellation."""
        sent = None
        while True:
            changed = self._changed  # Read this before the status, so that no change is missed.
            if self.status(request.service) != sent:
                # One change wakes all watchers, so they take turns. The status may change again during that wait.
                await self._intake.enter()
                sent = self.status(request.service)
                await context.write(HealthCheckResponse(status=sent))
            await changed.wait()

    def _wake_watchers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
