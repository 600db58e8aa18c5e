"""RPCs of any kind that begin directly at a node's gRPC server, without an SDK or a network in between.

A test that uses them sees exactly when the node receives a request and when it sends a response.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Call, Command, Error, ExchangeRequest, Reply
from tests.rigs.metered_stream import serve_metered
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Aborted, Credentials, RpcContext, error_of

EXCHANGE = "/ostraka.v1.Exchange/Exchange"


def is_etcd(path: str) -> bool:
    """Return whether an RPC belongs to etcd's API, whose methods have no descriptors."""
    return path.startswith(("/etcdserverpb.", "/v3lockpb.", "/v3electionpb."))


def method_at(path: str) -> MethodDescriptor:
    """Return the descriptor of the RPC with this path."""
    return descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))


class Rpc(RpcContext):
    """One RPC at a running node. It is both the client's handle and the handler's context."""

    def __init__(self, host: Host, path: str, credentials: Credentials, timeout_s: float | None = None) -> None:
        super().__init__(credentials)
        assert host.process is not None
        self.on_response: Callable[[Any], object] = lambda response: None
        """Called at the moment when the node sends a response."""
        self.is_reading = asyncio.Event()
        """While it is cleared, the node's writes block, as they do when a client's flow-control window is full."""
        self.is_reading.set()
        self._process = host.process
        self._handler = host.up.handler(path)
        self._metered = partial(serve_metered, host.up.unsent, path) if path == EXCHANGE else None
        self._response_type = None if is_etcd(path) else GetMessageClass(method_at(path).output_type)
        self._timeout_s = timeout_s
        self._requests = asyncio.Queue[Any]()
        self._results = asyncio.Queue[Any]()
        self._end = to_wire(Status.UNAVAILABLE, "the RPC has ended")
        self._task = self._process.start(self._serve())
        self._task.add_done_callback(self._ended)

    # The client's side

    @property
    def has_ended(self) -> bool:
        return self._task.done()

    def send(self, request: Message | bytes) -> Rpc:
        """Deliver a request. If the node is paused or busy, the request waits."""
        data = request if isinstance(request, bytes) else request.SerializeToString()
        parsed = self._handler.parse(data)
        self._process.happen("rpc", lambda: self._requests.put_nowait(parsed))
        return self

    async def receive(self) -> Any:
        """Return the next response, or an `Error` if the RPC has ended."""
        return self._end if self._task.done() and self._results.empty() else await self._results.get()

    async def execute(self, command: Command, timeout_ms: int = 1000) -> Reply:
        """Send a command on this Exchange stream, and return its reply or the error that has ended the stream."""
        self.send(ExchangeRequest(calls=[Call(id=1, timeout_ms=timeout_ms, command=command)]))
        return await self.reply()

    async def reply(self) -> Reply:
        """Return the next reply on this Exchange stream, which must have only one call in flight."""
        while not isinstance(response := await self.receive(), Error):
            if response.replies:
                (reply,) = response.replies
                return reply
        return Reply(error=response)

    def cancel(self) -> None:
        self._task.cancel()

    # The handler's side

    def time_remaining(self) -> float | None:
        return self._timeout_s

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self._task.add_done_callback(callback)

    async def read(self) -> Any:
        return await self._requests.get()

    async def write(self, response: Any) -> None:
        if self._process.alive:
            response_type = self._response_type or type(response)
            parsed = response_type.FromString(self._handler.serialize(response))
            self.on_response(parsed)
            self._results.put_nowait(parsed)
        await self.is_reading.wait()

    async def abort(self, code: Status, message: str, metadata: Iterable[tuple[str, bytes]] = ()) -> NoReturn:
        if self._process.alive:
            self._code, self._end = code, error_of(code, message, metadata)
        raise Aborted

    async def _stream(self) -> AsyncIterator[Any]:
        while True:
            yield await self.read()

    async def _serve(self) -> None:
        handler = self._handler
        behavior = handler.run
        if self._metered is not None:
            behavior = partial(self._metered, behavior)
        with suppress(Aborted):
            request = self._stream() if handler.streams_requests else await self.read()
            result = behavior(request, self)
            if inspect.isasyncgen(result):
                async for response in result:
                    await self.write(response)
            else:
                response = await result
                if response is not None:  # Otherwise the handler has called `write` itself.
                    await self.write(response)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._results.put_nowait(self._end)
        if not task.cancelled():
            task.result()


async def call(host: Host, path: str, request: Message, credentials: Credentials, timeout_s: float = 5.0) -> Any:
    """Start an RPC, and return its first response or its `Error`. Of an Exchange stream, return the first reply."""
    rpc = Rpc(host, path, credentials, timeout_s).send(request)
    try:
        if path != EXCHANGE:
            return await rpc.receive()
        reply = await rpc.reply()
        return reply.error if reply.HasField("error") else reply
    finally:
        rpc.cancel()


async def execute(host: Host, command: Command, credentials: Credentials, timeout_ms: int = 5000) -> Any:
    """Send one command on a new Exchange stream, and return its `Reply` or its `Error`."""
    request = ExchangeRequest(calls=[Call(id=1, timeout_ms=timeout_ms, command=command)])
    return await call(host, EXCHANGE, request, credentials)
