"""A real node rejects the streams beyond its limit, and reports that."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from ostraka.v1.exchange_pb2 import ExchangeRequest
from ostraka_server.config import Limits
from tests.e2e.harness import Cluster
from tests.e2e.workloads.background_load import undisturbed

pytestmark = [pytest.mark.e2e, pytest.mark.long]

EXCHANGE = "/ostraka.v1.Exchange/Exchange"


async def status_of_a_get(stream):
    """Send a get, and return OK if it gets a response. The stream then stays open."""
    frame = ExchangeRequest(calls=[{"id": 1, "command": {"get": {"key": b"any"}}}])
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        await stream.write(frame.SerializeToString())
        if await stream.read() is not grpc.aio.EOF:
            return grpc.StatusCode.OK
    return await stream.code()


def test_streams_beyond_the_limit_are_rejected_without_affecting_other_clients(
    cluster: Cluster, tmp_path: Path
) -> None:
    async def flood() -> None:
        async with undisturbed(cluster, tmp_path), grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
            streams = [channel.stream_stream(EXCHANGE)() for _ in range(1000)]
            statuses = Counter(await asyncio.gather(*map(status_of_a_get, streams)))
            assert statuses.keys() == {grpc.StatusCode.OK, grpc.StatusCode.RESOURCE_EXHAUSTED}
            assert statuses[grpc.StatusCode.OK] <= Limits().streams_max
            for stream in streams:
                stream.cancel()
            async with cluster.client() as client:
                problems = (await client.status(cluster.endpoints[0])).problems
            assert ["limits.streams_max" in each.message for each in problems] == [True]

    asyncio.run(flood())
