"""Calls the unary services without a gRPC server."""

from ostraka._transport import DETAIL_KEY
from ostraka.errors import Status
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka_server.api.v1.command_services import KvService
from tests.rigs.clocks import VirtualClock
from tests.rigs.node.stepped import ScriptedNode


class Aborted(Exception):
    """Raised by `Context.abort`."""


class Context:
    """The part of a gRPC context that the service uses."""

    def __init__(self, remaining_s: float | None = None) -> None:
        self._remaining_s = remaining_s
        self.status: Status | None = None
        self.message = ""
        self.detail = ErrorDetail()

    def time_remaining(self) -> float | None:
        return self._remaining_s

    async def abort(self, code: Status, message: str, metadata: tuple[tuple[str, bytes], ...]) -> None:
        self.status, self.message = code, message
        ((key, value),) = metadata
        assert key == DETAIL_KEY
        self.detail = ErrorDetail.FromString(value)
        raise Aborted


def leading(clock: VirtualClock) -> tuple[ScriptedNode, KvService]:
    rig = ScriptedNode(clock)
    rig.data.lead()
    return rig, KvService(rig.gateway, clock)
