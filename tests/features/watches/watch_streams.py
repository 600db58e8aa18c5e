"""A stream of the `Watch` RPC on a simulated node."""

import asyncio

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Position
from ostraka.v1.watch_pb2 import Event, WatchRequest, WatchResponse
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Aborted

Code = Status
ALL = {"key": b"\0", "range_end": b"\0"}


class Stream:
    """A Watch RPC at one node. It plays gRPC's part, and reads responses while `is_reading` is set."""

    def __init__(self, cluster: Cluster, host: Host, **fields) -> None:
        self._cluster, self._callbacks = cluster, []
        self.responses: list[WatchResponse] = []
        self.code: Code | None = None
        self.message = ""
        self.is_reading = asyncio.Event()
        self.is_reading.set()
        self._generator = host.up.node.services.watch.Watch(WatchRequest(**fields), self)
        self._task = host.process.start(self._read())

    @property
    def events(self) -> list[Event]:
        return [event for response in self.responses for event in response.events]

    @property
    def position(self) -> Position:
        return next(each.position for each in reversed(self.responses) if each.HasField("position"))

    async def started(self) -> Stream:
        await self._cluster.until(lambda: any(each.HasField("position") for each in self.responses), 2.0)
        return self

    async def keys(self, count: int, within_s: float = 5.0) -> list[bytes]:
        """Wait for this number of events in total, and return the keys of all events."""
        await self._cluster.until(lambda: len(self.events) >= count or self.code is not None, within_s)
        return [event.kv.key for event in self.events]

    async def ended(self, within_s: float = 2.0) -> Code | None:
        await self._cluster.until(self._task.done, within_s)
        self._task.result()
        return self.code

    def cancel(self) -> None:
        self._task.cancel()
        for callback in self._callbacks:
            callback(self)

    def add_done_callback(self, callback) -> None:
        self._callbacks.append(callback)

    async def abort(self, code: Code, message: str, metadata: object) -> None:
        self.code, self.message = code, message
        raise Aborted

    async def _read(self) -> None:
        try:
            async for response in self._generator:
                self.responses.append(response)
                await self.is_reading.wait()
        except Aborted:
            return
        self.code = Code.OK
