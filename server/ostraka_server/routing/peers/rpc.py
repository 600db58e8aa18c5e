"""Requests from one node to another, multiplexed over a replica connection without passing through the driver.

Rule 1. A response returns on the connection that carried its request. When the connection ends, so do all of its
requests, on both sides. A response from an earlier process can therefore never be mistaken for a current one.
Rule 2. A request is written once. It is reported as definitely not applied only if it was never written.
Rule 3. Nothing is dropped silently. A request waits in a queue, and a response is sent, replaced by an error, or lost
together with the connection.
Rule 4. Requests share the connection with the groups, as one lane of `send_queue.py`, which holds one frame of them at
a time. Urgent requests overtake those that are not in a frame yet. Responses travel in the opposite direction, where
those to writes overtake a backlog of rows.
Rule 5. Everything that is queued during one iteration of the event loop shares a frame, up to `BATCH_BYTES_MAX`.

A request is a command for a shard, or a unary RPC (`unary.py`). The rules apply to both.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import DecodeError

from ostraka._protocol.priorities import Priority
from ostraka._transport import TransportError
from ostraka._transport.connection import NODE_TIMEOUT_SHARE, TIMEOUT_MS_MAX
from ostraka._util.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.conditions import Condition, carries_rows
from ostraka_server.routing.gateway.shard_client import Cancel, OnReply
from ostraka_server.routing.peers.frames import FRAME_BYTES_MAX, MalformedFrame
from ostraka_server.wire.replica_pb2 import Frame, Request, Response, Unary

BATCH_BYTES_MAX = 256 << 10
"""A frame is closed once its commands or replies have reached this size."""

PAYLOAD_BYTES_MAX = FRAME_BYTES_MAX // 2
"""The largest command or reply. Only limits far above their defaults allow a larger one."""

RESPONSES = 1
"""The lane of ordinary responses."""

OVERTAKING_RESPONSES = 2
"""The lane of the responses without rows, while other responses are waiting for the link."""

UNSENT_READ_BYTES_MAX = 32 << 20
"""While this many bytes wait for a peer that reads slowly, the results of its reads are replaced by errors."""

type Serve = Callable[[Request, OnReply], Call | None]
"""Executes a request and replies exactly once. Returns the call unless it was rejected. See `Gateway.serve`."""

type ServeUnary = Callable[[Unary, float], Coroutine[Any, Any, bytes]]
"""Executes a unary RPC with a timeout in seconds, and returns its serialized response. Raises TransportError."""


class _UnaryCall(NamedTuple):
    unary: Unary
    deadline: float
    on_result: Callable[[bytes], None]


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A request that waits for the link or for its response."""

    call: Call | _UnaryCall
    on_reply: OnReply
    relay: bool = False
    id: int = 0
    """It is 0 until the request is written, because a peer ignores an ID that is lower than the previous one."""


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
        self._pending: dict[_PendingRequest, None] = {}
        """All requests without a result. Each is also in one of the next three, unless it is too large."""
        self._unsent: dict[_PendingRequest, None] = {}
        self._unsent_urgent: dict[_PendingRequest, None] = {}
        self._sent: dict[int, _PendingRequest] = {}
        self._cancellations: list[int] = []
        self._is_flush_scheduled = False

    def send(self, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel:
        """Queue a request. See `gateway.shard_client.Remote`."""
        request = _PendingRequest(call, on_reply, relay)
        self._pending[request] = None
        if len(call.command) > PAYLOAD_BYTES_MAX:
            asyncio.get_running_loop().call_soon(self._deliver, request, _too_large("request"))
        else:
            is_urgent = Priority.URGENT in call.spec.priority(call.request)
            queue = self._unsent_urgent if is_urgent else self._unsent
            queue[request] = None
            self.flush_soon()
        return partial(self._cancel, request)

    async def call(self, unary: Unary, deadline: float) -> bytes:
        """Send a unary RPC, and return its serialized response. Raises TransportError.

        The caller enforces the deadline by cancelling this coroutine, which also cancels the RPC on the peer.
        """
        if len(unary.request) > PAYLOAD_BYTES_MAX:
            raise TransportError(_too_large("request").error)
        future: asyncio.Future[bytes | Reply] = asyncio.get_running_loop().create_future()

        def finish(result: bytes | Reply) -> None:
            if not future.cancelled():
                future.set_result(result)

        request = _PendingRequest(_UnaryCall(unary, deadline, on_result=finish), on_reply=finish)
        self._pending[request] = None
        self._unsent[request] = None
        self.flush_soon()
        try:
            result = await future
        finally:
            self._cancel(request)
        if isinstance(result, Reply):
            raise TransportError(result.error)
        return result

    def receive(self, frame: Frame) -> None:
        """Deliver the responses in a frame. Raises MalformedFrame."""
        for response in frame.responses:
            request = self._sent.get(response.id)
            if request is not None and isinstance(request.call, _UnaryCall) and response.HasField("result"):
                self._forget(request)
                request.call.on_result(response.result)
                continue

            try:
                reply = Reply.FromString(response.reply)
            except DecodeError as error:
                raise MalformedFrame("a response is malformed: check that the peer is an Ostraka node") from error
            if request is not None:
                self._deliver(request, reply)

    def close(self) -> None:
        """Fail all requests, because the connection has ended."""
        for request in list(self._pending):
            is_unsent = not request.id
            if isinstance(request.call, _UnaryCall):
                outcome = "the request had no effect" if is_unsent else "whether the request took effect is unknown"
                why = f"the connection to node {self._node} was lost; {outcome}"
                self._deliver(request, Condition.CONNECTION_LOST.reply(why, surely_not_done=is_unsent))
            else:
                self._deliver(request, errors.connection_lost(self._node, surely_not_done=is_unsent))

    def _deliver(self, request: _PendingRequest, reply: Reply) -> None:
        if request in self._pending:
            self._forget(request)
            request.on_reply(reply)

    def _cancel(self, request: _PendingRequest) -> bool:
        """Withdraw a request, and return whether it has been written."""
        was_sent = request.id != 0
        if request in self._pending:
            self._forget(request)
            if was_sent:
                self._cancellations.append(request.id)
                self.flush_soon()
        return was_sent

    def _forget(self, request: _PendingRequest) -> None:
        del self._pending[request]
        if request.id:
            del self._sent[request.id]
        else:
            self._dequeue(request)

    def _dequeue(self, request: _PendingRequest) -> None:
        self._unsent.pop(request, None)
        self._unsent_urgent.pop(request, None)

    def flush_soon(self) -> None:
        """Send the queued requests in the next iteration, as far as the link has room."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        while (self._unsent or self._unsent_urgent or self._cancellations) and not self._stream.has_queued_requests:
            self._send_frame()
        self._is_flush_scheduled = False

    def _send_frame(self) -> None:
        frame = Frame(cancellations=self._cancellations)
        size = 0
        now = self._clock.now()
        self._cancellations.clear()
        for request in chain(self._unsent_urgent, self._unsent):
            self._last_id += 1
            request.id = self._last_id
            self._sent[request.id] = request

            call = request.call
            # The peer gets only a share of the time, so that its response arrives before the caller's deadline.
            timeout_ms = min(max(1, int((call.deadline - now) * 1000 * NODE_TIMEOUT_SHARE)), TIMEOUT_MS_MAX)
            if isinstance(call, _UnaryCall):
                frame.requests.add(id=request.id, unary=call.unary, timeout_ms=timeout_ms)
                size += len(call.unary.request)
            else:
                frame.requests.add(
                    id=request.id,
                    command=call.command,
                    timeout_ms=timeout_ms,
                    internal=call.spec.internal,
                    relay=request.relay,
                )
                size += len(call.command)
            if size >= BATCH_BYTES_MAX:
                break

        for written in frame.requests:
            self._dequeue(self._sent[written.id])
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
        """The requests without a response, by ID. The value is None during `serve`, which may respond immediately."""
        self._batch = Frame()
        """The responses that are sent together in the next iteration."""
        self._batch_bytes = 0

    def receive(self, frame: Frame) -> None:
        """Start the requests in a frame, and cancel those that it cancels."""
        for request in frame.requests:
            id_ = request.id
            if id_ <= self._last_id:  # A repeated request is never executed again.
                continue
            self._last_id = id_
            self._calls[id_] = None

            if self._serve_unary is not None and request.HasField("unary"):
                task = asyncio.create_task(self._serve_unary(request.unary, request.timeout_ms / 1000))
                self._calls[id_] = task
                task.add_done_callback(partial(self._respond_unary, id_))
                continue

            call = self._serve(request, partial(self._respond, id_))
            if id_ in self._calls:  # The call may have been answered already.
                self._calls[id_] = call

        for id_ in frame.cancellations:
            self._cancel(id_)

    def close(self) -> None:
        """Cancel all requests, because the connection has ended."""
        for id_ in list(self._calls):
            self._cancel(id_)

    def _cancel(self, id_: int) -> None:
        call = self._calls.pop(id_, None)
        if isinstance(call, asyncio.Task):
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
        self._flush_when_due(len(data))

    def _respond_unary(self, id_: int, task: asyncio.Task[bytes]) -> None:
        if task.cancelled():
            self._respond(id_, errors.cancelled())
            return
        try:
            result = task.result()
        except TransportError as failed:
            self._respond(id_, Reply(error=failed.error))
            return
        except Exception:
            why = "the node failed to execute the request, whose outcome is unknown: see the node's log"
            self._respond(id_, Reply(error=to_wire(Status.INTERNAL, why)))
            raise  # The event loop logs it.

        if len(result) > PAYLOAD_BYTES_MAX:
            self._respond(id_, _too_large("response"))
        elif self._calls.pop(id_, None) is not None:
            self._batch.responses.add(id=id_, result=result)
            self._flush_when_due(len(result))

    def _flush_when_due(self, size: int) -> None:
        """Count a response that was just added. Send the batch now if it is full, or else in the next iteration."""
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
