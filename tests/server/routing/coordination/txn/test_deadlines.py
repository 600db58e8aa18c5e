"""A cross-shard transaction gets a truthful reply at its deadline, even if other nodes never respond."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from ostraka.v1.common_pb2 import DEADLINE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Operation, PutRequest, TxnRequest
from ostraka_server.base.config import Limits
from ostraka_server.routing.gateway.shard_client import ShardClient
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import SteppedNode


@pytest.mark.parametrize(("silent", "surely_not_done"), [("stage", True), ("commit", False)])
def test_a_transaction_gets_its_reply_at_its_deadline(silent: str, surely_not_done: bool) -> None:
    request = ShardClient.request

    async def request_or_hang(self: ShardClient, command: Command, deadline: float) -> Any:
        return await (asyncio.Event().wait() if command.HasField(silent) else request(self, command, deadline))

    @virtual_time
    async def check(clock: VirtualClock) -> None:
        node = SteppedNode(clock)
        node.split(b"m")
        puts = [Operation(put=PutRequest(key=key, value=b"v")) for key in (b"a", b"z")]
        with patch.object(ShardClient, "request", request_or_hang):
            replies = node.submit(Command(txn=TxnRequest(then=puts)))
            await clock.sleep(Limits().default_timeout_ms / 1000 - 0.001)
            assert not replies
            await clock.sleep(0.001)
            await turns()
        (reply,) = replies
        assert (reply.error.detail.reason, reply.error.detail.surely_not_done) == (DEADLINE, surely_not_done)

    check()
