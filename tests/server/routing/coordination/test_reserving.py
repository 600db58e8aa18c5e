"""A cross-shard reservation that fails releases the keys that it has reserved in earlier shards."""

import asyncio
from types import SimpleNamespace

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.routing.coordination.reservations import RENEW_INTERVAL_S, merge_reserve
from ostraka_server.routing.coordination.scatter import PartFailed
from ostraka_server.routing.gateway.routing import Shard
from tests.rigs.clocks import virtual_time

RELEASE_S = 0.1
DURING_THE_RELEASE_S = RENEW_INTERVAL_S + RELEASE_S / 2


class SecondShardDown:
    """Stands in for a `Scatter` and its client. The shard of "a" grants it, and that of "z" fails later."""

    def __init__(self, clock):
        self.clock = clock
        self.client = self
        self.shards = [Shard(1, 1, b"", b"m"), Shard(2, 2, b"m", b"")]
        self.call = SimpleNamespace(parsed=Command(reserve={"reservation": 7, "keys": [{"key": b"a"}, {"key": b"z"}]}))
        self.table = SimpleNamespace(layout=SimpleNamespace(shard_of=lambda key: self.shards[key >= b"m"]))
        self.bytes_max = 1000
        self.reserved = set()

    def has_route(self, group):
        return True

    async def send(self, part):
        if part.keys[0].key == b"a":
            self.reserved.add(b"a")
            return Reply(reserve={"granted": True})
        await self.clock.sleep(DURING_THE_RELEASE_S)
        return errors.no_leader(2)

    async def request(self, command, deadline):
        if command.HasField("renew_reservation"):
            return errors.no_leader(2)
        await self.clock.sleep(RELEASE_S)
        self.reserved -= {reserved.key for reserved in command.release_reservation.keys}
        return Reply()


@virtual_time
async def test_a_request_that_fails_while_a_failed_renewal_releases_its_keys_still_releases_them(clock):
    scatter = SecondShardDown(clock)
    reserving = asyncio.create_task(merge_reserve(scatter))
    await clock.sleep(RENEW_INTERVAL_S / 2)
    assert scatter.reserved == {b"a"}

    with pytest.raises(PartFailed):
        await reserving
    await clock.sleep(1)
    assert scatter.reserved == set()
