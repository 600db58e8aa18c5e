"""A write that was given up and turns up late does not overwrite a later one."""

from __future__ import annotations

import asyncio

import pytest

from ostraka._calls.caller import Caller
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.cluster import Cluster, run

pytestmark = pytest.mark.simulation


class Delays:
    """Puts of the value "late" are on their way until they `arrive`, whatever becomes of their callers."""

    def __init__(self, monkeypatch):
        self.under_way, self._call = [], Caller.call

        async def call(caller, command, key, **options):
            if Command.FromString(command).put.value == b"late":
                self.under_way.append(lambda: self._call(caller, command, key, **options))
                await asyncio.Event().wait()
            return await self._call(caller, command, key, **options)

        monkeypatch.setattr(Caller, "call", call)

    async def put(self, cluster, client, key):
        before, putting = len(self.under_way), client.process.start(client.put(key, "late", prev=True))
        await cluster.until(lambda: len(self.under_way) > before, 1.0)
        return putting

    async def arrive(self):
        await asyncio.gather(*(send() for send in self.under_way), return_exceptions=True)


@pytest.mark.parametrize("is_cancelled_first", [True, False])
def test_also_where_its_key_was_split_off_meanwhile(monkeypatch, is_cancelled_first: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        putting = await delays.put(cluster, client, "z")
        if is_cancelled_first:
            putting.cancel()
        await client.split("m")
        await client.get("y")  # by which the client hears of the split
        await cluster.until(lambda: client._caller.router.is_sharded, 2.0)
        await client.put("y", "in a session of the new shard")
        putting.cancel()
        await cluster.until(putting.done, 1.0)
        await client.put("z", "later")
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)


def test_also_where_an_earlier_write_is_still_under_way_for_which_other_keys_do_not_wait(monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        earlier, putting = [await delays.put(cluster, client, key) for key in "yz"]
        putting.cancel()
        await cluster.until(putting.done, 1.0)
        await client.put("x", "another key")
        later = [client.process.start(client.put(key, "later")) for key in "wz"]  # in one batch
        await cluster.sleep(0.5)
        earlier.cancel()
        await asyncio.gather(*later)
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)


def test_also_where_writes_of_the_key_were_given_up_before_a_split_and_after_it(monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        first = await delays.put(cluster, client, "z")
        await client.split("m")
        await client.get("y")
        await cluster.until(lambda: client._caller.router.is_sharded, 2.0)
        for putting in (first, await delays.put(cluster, client, "z")):
            putting.cancel()
            await cluster.until(putting.done, 1.0)
        await client.put("z", "later")
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)
