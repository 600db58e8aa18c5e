"""Executes the unary RPCs that arrive over the replica connections, with the service methods that clients also use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn, cast

import grpc
from google.protobuf.message import DecodeError

from ostraka.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.transport import DETAIL_KEY, TransportError
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import Error, Reply
from ostraka_server.api.grpc.services import FrontEnd
from ostraka_server.calls import errors
from ostraka_server.calls.call import NODE, acting_as
from ostraka_server.cluster.etcd_alarms import SET_ALARM, set_alarm
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.status.serving import Serving
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse


class PeerContext:
    """Takes the place of gRPC's context in an RPC that another node has sent."""

    def __init__(self, clock: Clock, timeout_s: float) -> None:
        self._clock = clock
        self._deadline = clock.now() + timeout_s

    def time_remaining(self) -> float:
        return max(0.0, self._deadline - self._clock.now())

    async def abort(self, code: grpc.StatusCode, message: str, metadata: Iterable[tuple[str, bytes]] = ()) -> NoReturn:
        detail = ErrorDetail.FromString(dict(metadata).get(DETAIL_KEY, b""))
        raise TransportError(Error(code=code.value[0], message=message, detail=detail))


class PeerCalls:
    """Dispatches RPCs by their path. Services register with it as they would with a gRPC server.

    It checks no permissions: the replica connection has authenticated the sender, which has checked its own client.
    """

    def __init__(self, services: FrontEnd, clock: Clock, serving: Callable[[], Serving | None] = lambda: None) -> None:
        """Register the services, and the one RPC that only nodes send. `serving` returns None until the node serves."""
        self._clock = clock
        self._serving = serving
        codec = SetAlarmRequest.FromString, SetAlarmResponse.SerializeToString
        self._handlers: dict[str, Any] = {SET_ALARM.path: grpc.unary_unary_rpc_method_handler(self._set_alarm, *codec)}
        services.add_to(cast(grpc.aio.Server, self))

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        self._handlers |= {f"/{service}/{name}": each for name, each in handlers.items() if each.unary_unary}

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler]) -> None:
        """Do nothing, because generated code also registers each service with `add_registered_method_handlers`."""

    async def _set_alarm(self, request: SetAlarmRequest, context: PeerContext) -> SetAlarmResponse:
        if (serving := self._serving()) is None:
            raise TransportError(errors.loading().error)
        system = serving.replicas.groups[SYSTEM_GROUP]
        result = await set_alarm(system, serving.control.admin, self._clock, request, context.time_remaining())
        if isinstance(result, Reply):
            raise TransportError(result.error)
        return result

    async def execute(self, method: str, request: bytes, timeout_s: float) -> bytes:
        """Execute an RPC, and return its serialized response. Raises TransportError with the RPC's error."""
        if (handler := self._handlers.get(method)) is None:
            why = "the node does not implement this RPC: upgrade it"
            raise TransportError(to_wire(Status.UNIMPLEMENTED, why, surely_not_done=True))
        try:
            parsed = handler.request_deserializer(request)
        except DecodeError:
            raise TransportError(errors.invalid(f"the request is not a valid message for {method}").error) from None
        with acting_as(NODE):
            response = await handler.unary_unary(parsed, PeerContext(self._clock, timeout_s))
        return cast(bytes, handler.response_serializer(response))
