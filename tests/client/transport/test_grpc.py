"""Tests the transport against a real grpcio server: sockets, statuses and metadata."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from typing import Any

import grpc
import pytest
import uvloop
from hyperframe.frame import SettingsFrame

from ostraka import errors
from ostraka._core.calls.caller import ClusterCaller
from ostraka._transport import DETAIL_KEY, STATUS
from ostraka._transport.grpc import GrpcTransport
from ostraka._util import process
from ostraka.aio import Client
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse
from tests.client.transport.servers import error_of
from tests.garbage import collect_garbage
from tests.rigs.clocks import FrozenClock, turns
from tests.rigs.grpc_loop import run_with_grpc
from tests.rigs.transport.cluster import FakeCluster

Context = grpc.aio.ServicerContext[Any, Any]
type Frames = AsyncIterator[ExchangeRequest]
type Behaviour = Callable[[Frames, Context], AsyncIterator[ExchangeResponse]]


async def not_ready(request: bytes, context: Context) -> bytes:
    detail = pb.ErrorDetail(reason=pb.NOT_READY, surely_not_done=True)
    await context.abort(grpc.StatusCode.UNAVAILABLE, "not formed", ((DETAIL_KEY, detail.SerializeToString()),))
    return b""


async def serve(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
    """Serve from a dict, as a cluster of one."""
    cluster = FakeCluster(1)
    async for frame in frames:
        replies = [cluster.apply(call.command, "n1") for call in frame.calls]
        for call, reply in zip(frame.calls, replies, strict=True):
            reply.id = call.id
        yield ExchangeResponse(replies=replies)


def with_server(behaviour: Behaviour, test: Callable[[str, grpc.aio.Server], Coroutine[Any, Any, None]]) -> None:
    """Run a test against a server whose Exchange uses `behaviour`, and whose only unary RPC, Members, fails."""
    exchange = grpc.stream_stream_rpc_method_handler(
        behaviour, ExchangeRequest.FromString, ExchangeResponse.SerializeToString
    )
    members: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(not_ready)

    async def main() -> None:
        server = grpc.aio.server()
        server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler("ostraka.v1.Exchange", {"Exchange": exchange}),
                grpc.method_handlers_generic_handler("ostraka.v1.Cluster", {"Members": members}),
            )
        )
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            await test(f"127.0.0.1:{port}", server)
        finally:
            await server.stop(None)

    run_with_grpc(main())


async def until(event: asyncio.Event, call: asyncio.Task[Any]) -> None:
    """Wait for the event, but no longer than for the call, which has a deadline."""
    waiter = asyncio.create_task(event.wait())
    await asyncio.wait({waiter, call}, return_when=asyncio.FIRST_COMPLETED)
    waiter.cancel()


@pytest.fixture
def clock(monkeypatch) -> FrozenClock:
    """A clock that advances only by the pauses between retries, so that no deadline expires during an attempt."""
    clock = FrozenClock()
    pause = ClusterCaller.pause

    async def skip_backoff(caller, until, task=None):
        if task is None:
            clock.seconds = max(clock.seconds, until)
        await pause(caller, until, task)

    monkeypatch.setattr(ClusterCaller, "pause", skip_backoff)
    return clock


def test_puts_and_gets_over_a_socket() -> None:
    async def test(address: str, server: grpc.aio.Server) -> None:
        async with Client(address) as client:
            await asyncio.gather(*(client.put(f"k{i}", str(i)) for i in range(100)))
            found = await client.get("k42")
            assert found is not None
            assert found.value == b"42"
            assert [kv.key async for kv in client.range(prefix="k9")] == [b"k9", *(b"k9%d" % i for i in range(10))]

    with_server(serve, test)


@pytest.mark.deep
def test_writes_in_flight_have_an_unknown_outcome_if_the_server_stops(clock) -> None:
    received = asyncio.Event()

    async def swallow(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        cluster = FakeCluster(1)
        async for frame in frames:
            for call in frame.calls:
                if not call.command.HasField("register"):
                    received.set()
                    continue
                reply = cluster.apply(call.command, "n1")
                reply.id = call.id
                yield ExchangeResponse(replies=[reply])

    async def test(address: str, server: grpc.aio.Server) -> None:
        async with Client(address, _clock=clock) as client:
            write = asyncio.create_task(client.put("k", "v", timeout=0.5))
            await until(received, write)
            await server.stop(None)
            with pytest.raises(errors.OutcomeUnknown):
                await write
            with pytest.raises(errors.ConnectionLost):
                await client.put("k", "v", timeout=0.5)

    with_server(swallow, test)


def test_a_stream_that_the_server_ends_fails_in_both_directions() -> None:
    async def leave(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        async for _ in frames:
            return
        yield ExchangeResponse()

    async def test(address: str, server: grpc.aio.Server) -> None:
        transport = GrpcTransport()
        stream = await transport.open(address)
        await stream.send(ExchangeRequest(cancel=[1]).SerializeToString())
        assert (await error_of(stream.receive())).code == Status.UNAVAILABLE
        assert (await error_of(stream.send(b""))).code == Status.UNAVAILABLE
        stream.close()
        await transport.close()

    with_server(leave, test)


@pytest.mark.deep
@pytest.mark.parametrize("status", [grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL, grpc.StatusCode.CANCELLED])
def test_a_broken_stream_is_a_lost_connection_for_any_grpc_status(status: grpc.StatusCode, clock) -> None:
    async def break_off(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        async for _ in frames:
            await context.abort(status, "Stream removed")
        yield ExchangeResponse()

    async def test(address: str, server: grpc.aio.Server) -> None:
        async with Client(address, _clock=clock) as client:
            with pytest.raises(errors.ConnectionLost, match="Stream removed; tried"):
                await client.get("k", timeout=0.5)
            with pytest.raises(errors.DeadlineExceeded, match="registered"):
                await client.put("k", "v", timeout=0.5)

    with_server(break_off, test)


def test_an_error_includes_its_detail() -> None:
    async def reject(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        detail = pb.ErrorDetail(reason=pb.OVERLOADED, retry_after_ms=70)
        trailer = ((DETAIL_KEY, detail.SerializeToString()),)
        async for _ in frames:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many streams", trailer)
        yield ExchangeResponse()

    async def test(address: str, server: grpc.aio.Server) -> None:
        transport = GrpcTransport()
        stream = await transport.open(address)
        await stream.send(b"")
        error = await error_of(stream.receive())
        assert (error.code, error.message) == (Status.RESOURCE_EXHAUSTED, "too many streams")
        assert (error.detail.reason, error.detail.retry_after_ms) == (pb.OVERLOADED, 70)
        error = await error_of(transport.unary(address, "/ostraka.v1.Cluster/Members", b"", 5.0))
        assert (error.message, error.detail.reason) == ("not formed", pb.NOT_READY)
        error = await error_of(transport.unary(address, "/ostraka.v1.Cluster/Status", b"", 5.0))
        assert error.code == Status.UNIMPLEMENTED
        await transport.close()

    with_server(reject, test)


@pytest.mark.deep
def test_a_refused_connection_is_known_before_anything_is_sent(clock) -> None:
    async def main() -> None:
        with socket.socket() as nobody:  # The socket is bound but not listening, so it refuses connections.
            nobody.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{nobody.getsockname()[1]}"
            transport = GrpcTransport()
            error = await error_of(transport.open(address))
            assert (error.code, error.message) == (Status.UNAVAILABLE, "failed to connect: Connection refused")
            await transport.close()
            async with Client(address, _clock=clock) as client:
                with pytest.raises(errors.ConnectionLost, match=r"tried \d+ times in 0\.[45]\d* s"):
                    await client.put("k", "v", timeout=0.5)

    asyncio.run(main())


def test_closing_the_client_ends_its_calls() -> None:
    received = asyncio.Event()

    async def swallow(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        async for _ in frames:
            received.set()
        yield ExchangeResponse()

    async def test(address: str, server: grpc.aio.Server) -> None:
        client = Client(address)
        read = asyncio.create_task(client.get("k"))
        await until(received, read)
        await client.close()
        with pytest.raises(errors.ClientClosed):
            await read

    with_server(swallow, test)


def test_closing_ends_unary_calls_with_an_error_and_cancelling_with_cancellation() -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address, transport = f"127.0.0.1:{silent.getsockname()[1]}", GrpcTransport()
            status, cancelled = (
                asyncio.create_task(transport.unary(address, "/ostraka.v1.Cluster/Status", b"", 5.0)) for _ in range(2)
            )
            await turns()
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
            await transport.close()
            error = await error_of(status)
            assert (error.code, error.message) == (Status.UNAVAILABLE, "the connection was closed on this side")

    asyncio.run(main())


def test_a_message_over_the_limit_fails_alone() -> None:
    async def test(address: str, server: grpc.aio.Server) -> None:
        async with Client(address) as client:
            large, small = await asyncio.gather(
                client.put("large", b"v" * 7_000_000), client.put("small", "v"), return_exceptions=True
            )
            assert isinstance(large, errors.TooLarge)
            assert not isinstance(small, BaseException)

    with_server(serve, test)


def test_nothing_is_kept_for_a_removed_node_and_a_working_connection_is_reused() -> None:
    async def test(address: str, server: grpc.aio.Server) -> None:
        transport = GrpcTransport()
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            removed = f"127.0.0.1:{closed.getsockname()[1]}"
            await error_of(transport.unary(address, STATUS.path, b"", 5.0))
            before = set(transport._open)
            for each in (removed, address):
                await error_of(transport.unary(each, STATUS.path, b"", 5.0))
            assert transport._current.keys() == {address}
            assert len(before) == 1
            assert transport._open == before
        await transport.close()

    with_server(serve, test)


@pytest.mark.parametrize("message", [" padded ", "100% \u00e4\n\tb"])
def test_any_error_message_arrives_unchanged(message: str) -> None:
    async def fail(frames: Frames, context: Context) -> AsyncIterator[ExchangeResponse]:
        detail = pb.ErrorDetail(reason=pb.INVALID).SerializeToString()
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, message, ((DETAIL_KEY, detail),))
        yield ExchangeResponse()

    async def test(address: str, server: grpc.aio.Server) -> None:
        transport = GrpcTransport()
        error = await error_of((await transport.open(address)).receive())
        assert (error.code, error.message) == (Status.INVALID_ARGUMENT, message)
        await transport.close()

    with_server(fail, test)


@pytest.mark.deep
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_closing_at_any_point_of_a_call_leaves_no_socket_task_or_log_line(new_loop: Any, caplog: Any) -> None:
    def sockets() -> int:
        return sum(each.fileno() >= 0 for each in process._sockets)

    async def main() -> None:
        before = sockets()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            for steps in range(1000):
                transport, peer = GrpcTransport(), None
                call = asyncio.create_task(transport.unary(f"127.0.0.1:{listener.getsockname()[1]}", "/a/b", b"", 30))
                for _ in range(steps + 1):
                    await turns(1)
                    with suppress(BlockingIOError):
                        peer = listener.accept()[0]
                        peer.send(SettingsFrame().serialize())
                was_connected = bool(transport._open)
                await transport.close()
                assert sockets() == before, steps
                assert (await error_of(call)).message == "the connection was closed on this side"
                assert len(asyncio.all_tasks()) == 1, steps
                with suppress(BlockingIOError):
                    (peer or listener.accept()[0]).close()
                if was_connected and steps >= 24:  # On a busy machine, connecting takes more steps.
                    break
        assert was_connected

    collect_garbage()
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert not caplog.records
