"""Plays the client's side of an Exchange stream without a gRPC server."""

import asyncio
from random import Random
from typing import Any, cast

from ostraka._transport import frames_pb2 as frames
from ostraka.errors import Status
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import Command, ExchangeRequest, ExchangeResponse, Reply
from ostraka_server.api.grpc.context import END
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import UnsentResponses
from tests.rigs.clocks import VirtualClock, turns
from tests.rigs.metered_stream import serve_metered
from tests.rigs.node.stepped import ScriptedNode
from tests.server.api.loads import SteadyLoad
from tests.server.replica.shard.calls import put


def exchange_service(rig: ScriptedNode, limits: Limits | None = None) -> ExchangeService:
    return ExchangeService(rig.gateway, limits or Limits(), rig.clock, Random(0), SteadyLoad())


class Aborted(Exception):
    """Raised by `Stream.abort`."""


class Stream:
    """Both the client's side of a stream and the service's context. It sends and receives the public messages."""

    def __init__(
        self, rig: ScriptedNode, service: ExchangeService | None = None, unsent: UnsentResponses | None = None
    ) -> None:
        self.rig = rig
        self.frames: list[list[Reply]] = []
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()
        self.reads = asyncio.Event()
        """Cleared while the client does not read, in which case flow control blocks the service's writes."""
        self.reads.set()
        self.asked_to_retire = 0
        self.status: tuple[Status, str] | None = None
        self.detail = ErrorDetail()
        service = service or exchange_service(rig)
        self.unsent = unsent or UnsentResponses(Limits().unsent_bytes_max, rig.clock)
        self.task = asyncio.create_task(serve_metered(self.unsent, "Exchange", service.exchange, None, cast(Any, self)))

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    async def read(self) -> Any:
        return await self._inbox.get()

    async def abort(self, code: Status, message: str, metadata: tuple[tuple[str, bytes], ...]) -> None:
        self.status = (code, message)
        self.detail = ErrorDetail.FromString(metadata[0][1])
        raise Aborted

    async def write(self, response: frames.ExchangeResponse) -> None:
        await self.reads.wait()
        self.asked_to_retire += response.retire
        self.frames.append(list(ExchangeResponse.FromString(response.SerializeToString()).replies))

    async def send(self, *commands: Command, first_id: int = 1, forwarded: bool = False, timeout_ms: int = 0) -> None:
        """Send the commands in one frame."""
        request = ExchangeRequest()
        for call_id, command in enumerate(commands, first_id):
            request.calls.add(id=call_id, command=command, forwarded=forwarded, timeout_ms=timeout_ms)
        await self.send_raw(request.SerializeToString())

    async def cancel(self, *ids: int) -> None:
        await self.send_raw(ExchangeRequest(cancel=ids).SerializeToString())

    async def send_raw(self, data: bytes) -> None:
        self._inbox.put_nowait(frames.ExchangeRequest.FromString(data))
        await turns()

    async def half_close(self) -> None:
        self._inbox.put_nowait(END)
        await turns()

    @property
    def replies(self) -> dict[int, Reply]:
        """The replies by call id. Each id must occur only once."""
        replies = [reply for frame in self.frames for reply in frame]
        by_id = {reply.id: reply for reply in replies}
        assert len(by_id) == len(replies), "a call got two replies"
        return by_id

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


def leading(clock: VirtualClock) -> ScriptedNode:
    rig = ScriptedNode(clock)
    rig.data.lead()
    return rig


async def with_a_large_value(rig: ScriptedNode, size: int = 1000) -> None:
    stream = Stream(rig)
    await stream.send(put(b"k", bytes(size)))
    rig.data.turn()
    rig.data.accept()
    await stream.stop()
