"""No node of release 0.6 ignores the bound of an increment, whether it is the gateway or the leader."""

import asyncio
import itertools

import grpc
import pytest

from ostraka import NotUpgraded
from ostraka.txn import Increment, Put
from ostraka.v1.common_pb2 import NOT_UPGRADED
from ostraka.v1.exchange_pb2 import ExchangeRequest
from ostraka.v1.exchange_pb2_grpc import ExchangeStub
from tests.e2e.harness import running
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TAKE = {"increment": {"key": b"z", "by": -1, "min": 0}}
ADD = {"increment": {"key": b"z", "by": 1, "max": 1}}
GET = {"get": {"key": b"z"}}  # A node of 0.6 needs a key that it knows to route a batch.
COMMANDS = TAKE, {"txn": {"then": [TAKE]}}, {"txns": {"txns": [{"then": [TAKE]}, {"then": [GET, ADD]}]}}


async def send_through(gateway, command):
    """Send a command to this node, whereas the SDK would choose the leader."""
    async with grpc.aio.insecure_channel(gateway) as channel:
        stream = ExchangeStub(channel).Exchange()
        await stream.write(ExchangeRequest(calls=[{"id": 1, "timeout_ms": 60_000, "command": command}]))
        while not (response := await stream.read()).replies:
            pass
        return response.replies[0]


async def sell_in_every_way(client):
    async def overwrite(tx):
        tx.increment("z", -1, min=0)
        tx.put("z", "-1")

    take = Increment("z", -1, min=0)
    calls = (
        lambda: client.increment("z", -1, min=0),
        lambda: client.txn(then=[take]),
        lambda: client.txn(then=[Put("a", ""), take]),
        lambda: client.transact(overwrite),
    )
    return await asyncio.gather(*(call() for call in calls * 2), return_exceptions=True)


def test_a_mixed_cluster_rejects_bounds(tmp_path, tmp_path_factory):
    release = Release(13, tmp_path_factory.mktemp("release"))

    def wrapper(node):
        return release.command_prefix if node.name == "n1" else ()

    async def run():
        async with running(tmp_path, wrapper=wrapper) as cluster, cluster.client(timeout=60) as admin:
            await admin.split("m")
            for leader in "n1", "n2":
                for shard in 1, 2:
                    await admin.transfer_leader(shard, leader)
                outcomes = await sell_in_every_way(admin)
                assert all(isinstance(each, NotUpgraded) for each in outcomes), (leader, outcomes)

                for gateway, command in itertools.product(cluster.endpoints[:2], COMMANDS):
                    reply = await send_through(gateway, command)
                    is_rejected = reply.error.detail.reason == NOT_UPGRADED
                    assert is_rejected or reply.txns.skipped == [0, 1], (leader, gateway, command, reply)
            assert await admin.get_many(["a", "z"]) == [None, None]

    asyncio.run(run())
