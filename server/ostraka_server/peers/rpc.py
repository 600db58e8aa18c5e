"""Requests from one node to another, multiplexed over a replica connection without passing through the driver.

Rule 1. A response returns on the connection that carried its request. When the connection ends, so do all of its
requests, on both sides. A response from an earlier process can therefore never be mistaken for a current one.
Rule 2. A request is written once. It is reported as definitely not applied only if it was never written.
Rule 3. Nothing is dropped silently. A request waits in a queue, and a response is sent, replaced by an error, or lost
together with the connection.
Rule 4. Requests share the connection with the groups, as one lane of `send_queue.py`, which holds one frame of them at
a time. Responses travel in the opposite direction, where those to writes overtake a backlog of rows.
Rule 5. Everything that is queued during one iteration of the event loop shares a frame, up to `BATCH_BYTES_MAX`.

A request is a command for a shard, or a unary RPC (`unary.py`). The rules apply to both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import DecodeError

from ostraka.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.transport import TransportError
from ostraka.transport.connection import NODE_TIMEOUT_SHARE, TIMEOUT_MS_MAX
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.conditions import Condition, carries_rows
from ostraka_server.gateway.shard_client import Cancel, OnReply
from ostraka_server.peers.frames import FRAME_BYTES_MAX, MalformedFrame
from ostraka_server.wire.replica_pb2 import Frame, Request, Response, Unary

BATCH_BYTES_MAX = 256 << 10
"""A frame is closed once its commands or replies have reached this size."""

PAYLOAD_BYTES_MAX = FRAME_BYTES_MAX // 2
"""The largest command or reply. Only limits far above their defaults allow a larger one."""

RESPONSES = 1
OVERTAKING_RESPONSES = 2
"""The lanes of the responses."""

UNSENT_READ_BYTES_MAX = 32 << 20
"""While this many bytes wait for a peer that reads slowly, the results of its reads are replaced by errors."""

Serve = Callable[[Request, OnReply], Call | None]
"""Executes a request and replies exactly once. Returns the call unless it was rejected. See `Gateway.serve`."""

ServeUnary = Callable[[Unary, float], Coroutine[Any, Any, bytes]]
"""Executes a unary RPC with a timeout in seconds, and returns its serialized response. Raises TransportError."""


class _UnaryCall(NamedTuple):
    unary: Unary
    deadline: float


class RequestStream(Protocol):
    """The writing side of a connection that this node opened."""

    @property
    def has_queued_requests(self) -> bool:
        """Whether an earlier frame of requests is waiting for the link. `RpcClient.flush_soon` is called afterwards."""

    def send_requests(self, frame: Frame, size: int) -> None:
        """Write or queue a frame of about `size` bytes. It is lost only together with the connection."""


class ResponseStream(Protocol):
    """The writing side of a connection that a peer opened."""

    @property
    def unsent_bytes(self) -> int:
        """The size of the responses that wait in this process."""

    def send_responses(self, lane: int, frame: Frame, size: int) -> None:
        """Write or queue a frame of about `size` bytes. It is lost only together with the connection."""


class RpcClient:
    """Sends requests over the connection that this node opened to a peer."""

    def __init__(self, node: str, stream: RequestStream, clock: Clock) -> None:
        self._node = node
        self._stream = stream
        self._clock = clock
        self._last_id = 0
        self._pending: dict[int, OnReply] = {}
        self._unsent: dict[int, tuple[Call | _UnaryCall, bool]] = {}
        self._unary: dict[int, asyncio.Future[bytes | Reply]] = {}
        """The results of the unary RPCs among the pending requests."""
        self._cancellations: list[int] = []
        self._is_flush_scheduled = False

    def send(self, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel:
        """Queue a request. See `gateway.shard_client.Remote`."""
        self._last_id += 1
        self._pending[self._last_id] = on_reply
        if len(call.command) > PAYLOAD_BYTES_MAX:
            asyncio.get_running_loop().call_soon(self._deliver, self._last_id, _too_large("request"))
        else:
            self._unsent[self._last_id] = call, relay
            self.flush_soon()
        return partial(self._cancel, self._last_id)

    async def call(self, unary: Unary, deadline: float) -> bytes:
        """Send a unary RPC, and return its serialized response. Raises TransportError.

        The caller enforces the deadline by cancelling this coroutine, which also cancels the RPC on the peer.
        """
        if len(unary.request) > PAYLOAD_BYTES_MAX:
            raise TransportError(_too_large("request").error)
        id_ = self._last_id = self._last_id + 1
        future = self._unary[id_] = asyncio.get_running_loop().create_future()
        self._pending[id_] = partial(self._finish_unary, id_)
        self._unsent[id_] = _UnaryCall(unary, deadline), False
        self.flush_soon()
        try:
            result: bytes | Reply = await future
        finally:
            self._unary.pop(id_, None)
            self._cancel(id_)
        if isinstance(result, Reply):
            raise TransportError(result.error)
        return result

    def receive(self, frame: Frame) -> None:
        """Deliver the responses in a frame. Raises MalformedFrame."""
        for response in frame.responses:
            if response.id in self._unary and response.HasField("result"):
                self._finish_unary(response.id, response.result)
                continue
            try:
                self._deliver(response.id, Reply.FromString(response.reply))
            except DecodeError as error:
                raise MalformedFrame("a response is malformed: check that the peer is an Ostraka node") from error

    def close(self) -> None:
        """Fail all requests, because the connection has ended."""
        for id_ in list(self._unary):
            is_unsent = id_ in self._unsent
            outcome = "the request had no effect" if is_unsent else "whether the request took effect is unknown"
            why = f"the connection to node {self._node} was lost; {outcome}"
            self._deliver(id_, Condition.CONNECTION_LOST.reply(why, surely_not_done=is_unsent))
        for id_ in list(self._pending):
            self._deliver(id_, errors.connection_lost(self._node, surely_not_done=id_ in self._unsent))

    def _deliver(self, id_: int, reply: Reply) -> None:
        self._unsent.pop(id_, None)
        if (on_reply := self._pending.pop(id_, None)) is not None:
            on_reply(reply)

    def _finish_unary(self, id_: int, result: bytes | Reply) -> None:
        self._pending.pop(id_, None)
        if not (future := self._unary.pop(id_)).cancelled():
            future.set_result(result)

    def _cancel(self, id_: int) -> bool:
        was_sent = self._unsent.pop(id_, None) is None
        if self._pending.pop(id_, None) is not None and was_sent:
            self._cancellations.append(id_)
            self.flush_soon()
        return was_sent

    def flush_soon(self) -> None:
        """Send the queued requests in the next iteration, as far as the link has room."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        while (self._unsent or self._cancellations) and not self._stream.has_queued_requests:
            self._send_frame()
        self._is_flush_scheduled = False

    def _send_frame(self) -> None:
        frame = Frame(cancellations=self._cancellations)
        size = 0
        now = self._clock.now()
        self._cancellations.clear()
        for id_, (call, relay) in self._unsent.items():
            timeout_ms = min(max(1, int((call.deadline - now) * 1000 * NODE_TIMEOUT_SHARE)), TIMEOUT_MS_MAX)
            if isinstance(call, _UnaryCall):
                frame.requests.add(id=id_, unary=call.unary, timeout_ms=timeout_ms)
                size += len(call.unary.request)
            else:
                internal = call.spec.internal
                frame.requests.add(id=id_, command=call.command, timeout_ms=timeout_ms, internal=internal, relay=relay)
                size += len(call.command)
            if size >= BATCH_BYTES_MAX:
                break
        for request in frame.requests:
            del self._unsent[request.id]
        self._stream.send_requests(frame, size)


class RpcServer:
    """Serves the requests on a connection that a peer opened."""

    def __init__(self, serve: Serve, stream: ResponseStream, serve_unary: ServeUnary | None = None) -> None:
        """Create the server. Without `serve_unary`, a unary RPC is rejected like an empty command."""
        self._serve = serve
        self._serve_unary = serve_unary
        self._stream = stream
        self._last_id = 0
        self._calls: dict[int, Call | asyncio.Task[bytes] | None] = {}
        self._batch = Frame()
        self._batch_bytes = 0

    def receive(self, frame: Frame) -> None:
        """Start the requests in a frame, and cancel those that it cancels."""
        for request in frame.requests:
            if (id_ := request.id) > self._last_id:  # A repeated request is never executed again.
                self._last_id = id_
                self._calls[id_] = None
                if self._serve_unary is not None and request.HasField("unary"):
                    coroutine = self._serve_unary(request.unary, request.timeout_ms / 1000)
                    task = self._calls[id_] = asyncio.create_task(coroutine)
                    task.add_done_callback(partial(self._respond_unary, id_))
                    continue
                call = self._serve(request, partial(self._respond, id_))
                if id_ in self._calls:
                    self._calls[id_] = call
        for id_ in frame.cancellations:
            self._cancel(id_)

    def close(self) -> None:
        """Cancel all requests, because the connection has ended."""
        for id_ in list(self._calls):
            self._cancel(id_)

    def _cancel(self, id_: int) -> None:
        if isinstance(call := self._calls.pop(id_, None), asyncio.Task):
            call.cancel()
        elif call is not None:
            call.respond(errors.cancelled())

    def _respond(self, id_: int, reply: Reply) -> None:
        if id_ not in self._calls:
            return
        del self._calls[id_]
        data = reply.SerializeToString()
        if carries_rows(reply):
            if len(data) > PAYLOAD_BYTES_MAX:
                data = _too_large("response").SerializeToString()
            elif self._stream.unsent_bytes > UNSENT_READ_BYTES_MAX:
                data = errors.overloaded("the buffer for responses to the forwarding node").SerializeToString()
        elif self._stream.unsent_bytes:  # The response to a renewal must not wait behind seconds of rows.
            frame = Frame(responses=[Response(id=id_, reply=data)])
            return self._stream.send_responses(OVERTAKING_RESPONSES, frame, len(data))
        self._batch.responses.add(id=id_, reply=data)
        self._on_added(len(data))

    def _respond_unary(self, id_: int, task: asyncio.Task[bytes]) -> None:
        if task.cancelled():
            return self._respond(id_, errors.cancelled())
        try:
            result = task.result()
        except TransportError as failed:
            return self._respond(id_, Reply(error=failed.error))
        except Exception:
            why = "the node failed to execute the request, whose outcome is unknown: see the node's log"
            self._respond(id_, Reply(error=to_wire(Status.INTERNAL, why)))
            raise  # The event loop logs it.
        if len(result) > PAYLOAD_BYTES_MAX:
            self._respond(id_, _too_large("response"))
        elif self._calls.pop(id_, None) is not None:
            self._batch.responses.add(id=id_, result=result)
            self._on_added(len(result))

    def _on_added(self, size: int) -> None:
        if len(self._batch.responses) == 1:
            asyncio.get_running_loop().call_soon(self._flush)
        self._batch_bytes += size
        if self._batch_bytes >= BATCH_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        if self._batch.responses:
            self._stream.send_responses(RESPONSES, self._batch, self._batch_bytes)
            self._batch = Frame()
            self._batch_bytes = 0


def _too_large(what: str) -> Reply:
    return errors.too_large(
        f"the {what} exceeds {PAYLOAD_BYTES_MAX} bytes, the limit between nodes: send the request to the shard's leader"
    )
