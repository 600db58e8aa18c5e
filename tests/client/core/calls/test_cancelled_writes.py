"""A cancelled write that arrives late does not overwrite a later write."""

import asyncio

import pytest

from ostraka._core.calls.caller import ClusterCaller
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


class Delays:
    """Holds back puts of the value "late" until `arrive` is called, even if their callers are cancelled."""

    def __init__(self, monkeypatch):
        self.in_flight, self._call = [], ClusterCaller.call

        async def call(caller, command, key, **options):
            if Command.FromString(command).put.value == b"late":
                self.in_flight.append(lambda: self._call(caller, command, key, **options))
                await asyncio.Event().wait()
            return await self._call(caller, command, key, **options)

        monkeypatch.setattr(ClusterCaller, "call", call)

    async def put(self, cluster, client, key):
        before, put_task = len(self.in_flight), client.process.start(client.put(key, "late", prev=True))
        await cluster.until(lambda: len(self.in_flight) > before, 1.0)
        return put_task

    async def arrive(self):
        await asyncio.gather(*(send() for send in self.in_flight), return_exceptions=True)


@pytest.mark.scaled
@pytest.mark.parametrize("is_cancelled_first", [True, False])
def test_a_late_write_is_ignored_if_its_key_was_split_off(monkeypatch, is_cancelled_first: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        put_task = await delays.put(cluster, client, "z")
        if is_cancelled_first:
            put_task.cancel()
        await client.split("m")
        await client.get("y")  # The client learns of the split from this read.
        await cluster.until(lambda: client._core.caller.router.is_sharded, 2.0)
        await client.put("y", "in a session of the new shard")
        put_task.cancel()
        await cluster.until(put_task.done, 1.0)
        await client.put("z", "later")
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)


@pytest.mark.deep
def test_a_late_write_is_ignored_behind_an_earlier_write_that_does_not_block_other_keys(monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        earlier, put_task = [await delays.put(cluster, client, key) for key in "yz"]
        put_task.cancel()
        await cluster.until(put_task.done, 1.0)
        await client.put("x", "another key")
        later = [client.process.start(client.put(key, "later")) for key in "wz"]  # in one batch
        await cluster.sleep(0.5)
        earlier.cancel()
        await asyncio.gather(*later)
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)


@pytest.mark.deep
def test_late_writes_are_ignored_if_they_were_cancelled_before_and_after_a_split(monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, delays = cluster.client(), Delays(monkeypatch)
        first = await delays.put(cluster, client, "z")
        await client.split("m")
        await client.get("y")
        await cluster.until(lambda: client._core.caller.router.is_sharded, 2.0)
        for put_task in (first, await delays.put(cluster, client, "z")):
            put_task.cancel()
            await cluster.until(put_task.done, 1.0)
        await client.put("z", "later")
        await delays.arrive()
        assert (await client.get("z")).value == b"later"

    run(scenario)
