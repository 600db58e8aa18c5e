"""channelz over real gRPC: it reports the calls of the servers in its process, and only to local clients."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest
from grpc_channelz.v1.channelz_pb2 import GetServerRequest, GetServersRequest
from grpc_channelz.v1.channelz_pb2_grpc import ChannelzStub

from ostraka.v1.kv_pb2 import PutRequest
from ostraka.v1.kv_pb2_grpc import KVStub
from ostraka_server.api import PortTaken
from ostraka_server.api.grpc.channelz import channelz_server
from ostraka_server.config import Address, Limits
from tests.api.grpc.reflected_services import add_all, grpcurl
from tests.api.serving import serving
from tests.rigs.engines import both_engines

LOOPBACK, OTHER_LOOPBACK = "127.0.0.1", "127.0.0.2"
CHANNELZ = "grpc.channelz.v1.Channelz"


@asynccontextmanager
async def channelz(*, reflection: bool = True) -> AsyncIterator[Address]:
    """Serve channelz on a free port, and yield its address."""
    server, address = channelz_server(Limits(), Address(LOOPBACK, 0), reflection=reflection)
    await server.start()
    try:
        yield address
    finally:
        await server.stop(None)


async def calls_started(address: Address) -> dict[int, int]:
    """Return the number of calls that each server of this process has started, by its channelz id."""
    async with grpc.aio.insecure_channel(str(address)) as channel:
        response = await ChannelzStub(channel).GetServers(GetServersRequest())
    return {server.ref.server_id: server.data.calls_started for server in response.server}


def test_channelz_reports_the_calls_of_another_server_in_the_process(monkeypatch) -> None:
    monkeypatch.setattr("ostraka_server.api.grpc.server.DEFAULT_ENGINE", "grpcio")

    async def main() -> None:
        async with channelz() as address:
            before = await calls_started(address)
            async with serving(add_all) as node, grpc.aio.insecure_channel(node) as channel:
                for _ in range(3):
                    await KVStub(channel).Put(PutRequest(key=b"k", value=b"v"))
                after = await calls_started(address)
        assert [calls for server, calls in after.items() if server not in before] == [3]

    asyncio.run(main())


@pytest.mark.long
def test_grpcurl_needs_no_proto_files_for_channelz() -> None:
    async def main() -> None:
        async with channelz() as address:
            assert CHANNELZ in (await grpcurl(str(address), "list")).split()
            shown = json.loads(await grpcurl(str(address), f"{CHANNELZ}/GetServers"))
            assert shown["server"]

    asyncio.run(main())


def test_unknown_server_id_returns_not_found() -> None:
    async def main() -> None:
        async with channelz(reflection=False) as address, grpc.aio.insecure_channel(str(address)) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ChannelzStub(channel).GetServer(GetServerRequest(server_id=10**9))
            assert caught.value.code() is grpc.StatusCode.NOT_FOUND

    asyncio.run(main())


def test_channelz_is_unreachable_on_other_local_addresses() -> None:
    async def main() -> None:
        async with channelz() as address:
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection(OTHER_LOOPBACK, address.port)

    asyncio.run(main())


@both_engines
def test_client_port_does_not_serve_channelz() -> None:
    async def main() -> None:
        async with serving(add_all) as node, grpc.aio.insecure_channel(node) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ChannelzStub(channel).GetServers(GetServersRequest())
            assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED

    asyncio.run(main())


def test_port_in_use_error_names_the_setting() -> None:
    async def main() -> None:
        async with channelz() as address:
            with pytest.raises(PortTaken, match="set listen_channelz"):
                channelz_server(Limits(), address, reflection=False)

    asyncio.run(main())
