"""Calls etcd's methods at a simulated node, in place of a gRPC port."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any

from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.node.etcd_ports import etcd_api
from ostraka_server.replica.calls.call import set_caller
from ostraka_server.services.access.credentials import Credentials
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host


async def enabled(cluster: Cluster) -> SimulatedClient:
    """Enable etcd's API on the prefix "e/", and return a native client."""
    client = await sharded(cluster)
    await client.enable_etcd("e/")
    await sharded(cluster, paused=True)
    await cluster.until(lambda: all(host.up.node.etcd_prefix for host in cluster.alive), 5.0)
    return client


class Port:
    """The methods of one node, as one caller sees them."""

    def __init__(self, cluster: Cluster, host: Host, token: str = "") -> None:
        self.cluster, self.host, self._token = cluster, host, token
        api = host.process.call(etcd_api, host.up.node)
        self._methods = {method.path.rpartition("/")[2]: method for method in api.methods}

    def call(self, name: str, /, **fields: Any) -> asyncio.Task[Any]:
        """Start a unary RPC."""

        async def call() -> Any:
            return whole(await self.run(name, self._methods[name].request_type(**fields), EtcdRpc()))

        return self.host.process.start(call())

    def run(self, name: str, request: Any, rpc: EtcdRpc) -> Any:
        """Invoke a method as this port's caller, from a task of the node."""
        credentials = Credentials([f"Bearer {self._token}"] if self._token else [], is_private=True)
        set_caller(self.host.up.node.guard.caller(credentials))
        return self._methods[name].run(request, rpc)


class Stream:
    """A streaming RPC, whose responses are read while `is_reading` is set."""

    def __init__(self, port: Port, name: str, request: Any, *, requires_leader: bool = False) -> None:
        self.responses: list[Any] = []
        self.error: EtcdError | None = None
        self.is_reading = asyncio.Event()
        self.is_reading.set()
        self._cluster = port.cluster
        self.task = port.host.process.start(self._read(port, name, request, EtcdRpc(requires_leader=requires_leader)))

    async def until(self, condition: Callable[[], Any], within_s: float = 10.0) -> None:
        await self._cluster.until(lambda: bool(condition()) or self.task.done(), within_s)
        assert condition(), self.task.result() or self.error

    async def _read(self, port: Port, name: str, request: Any, rpc: EtcdRpc) -> None:
        try:
            async with aclosing(port.run(name, request, rpc)) as responses:
                async for response in responses:
                    self.responses.append(whole(response))
                    await self.is_reading.wait()
        except EtcdError as error:
            self.error = error


class WatchStream(Stream):
    """A Watch RPC."""

    def __init__(self, port: Port, *, requires_leader: bool = False) -> None:
        self._requests: asyncio.Queue[etcd.WatchRequest | None] = asyncio.Queue()
        super().__init__(port, "Watch", self._iterate(), requires_leader=requires_leader)

    def send(self, **fields: Any) -> None:
        self._requests.put_nowait(etcd.WatchRequest(**fields))

    def half_close(self) -> None:
        self._requests.put_nowait(None)

    async def create(self, key: bytes, **fields: Any) -> etcd.WatchResponse:
        self.send(create_request={"key": key, **fields})
        return await self._next(lambda response: response.created)

    async def progress(self) -> int:
        self.send(progress_request={})
        return (await self._next(lambda response: response.watch_id == -1)).header.revision

    async def cancellation(self, watch_id: int) -> etcd.WatchResponse:
        await self.until(lambda: any(each.canceled for each in self.of(watch_id)))
        return self.of(watch_id)[-1]

    def of(self, watch_id: int) -> list[etcd.WatchResponse]:
        return [response for response in self.responses if response.watch_id == watch_id]

    def events(self, watch_id: int) -> list[etcd.Event]:
        return [event for response in self.of(watch_id) for event in response.events]

    def revisions(self, watch_id: int) -> list[int]:
        return [event.kv.mod_revision for event in self.events(watch_id)]

    async def _next(self, matches: Callable[[etcd.WatchResponse], bool]) -> etcd.WatchResponse:
        seen = len(self.responses)
        await self.until(lambda: any(map(matches, self.responses[seen:])))
        return next(filter(matches, self.responses[seen:]))

    async def _iterate(self) -> AsyncIterator[etcd.WatchRequest]:
        while (request := await self._requests.get()) is not None:
            yield request
