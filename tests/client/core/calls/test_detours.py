"""No read of a new client waits for a frozen node, whenever it is sent and whichever node is picked."""

import random

import pytest

from ostraka import aio
from ostraka._core.calls.detours import CHOSEN_HEAD_START_S, HEAD_START_S
from ostraka._transport.identity import IDENTIFY_TIMEOUT_S
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import refused

FROZEN, DEAD = "a2:1", "a3:1"


class Faulty(FakeCluster):
    """A cluster of five nodes, one of which is frozen, and one of which refuses connections."""

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__(5)
        self.clock = clock

    async def _reach(self, address: str) -> None:
        if address == FROZEN:
            await self.clock.sleep(IDENTIFY_TIMEOUT_S)
        if address in (FROZEN, DEAD):
            raise refused()

    async def open(self, address: str):
        await self._reach(address)
        return await super().open(address)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        await self._reach(address)
        return await super().unary(address, method, request, timeout)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("pause_s", [0, 1.5, 4], ids=["immediately", "during the connection", "after its failure"])
@pytest.mark.parametrize("is_chosen", [False, True])
def test_caches_load_without_waiting_for_a_frozen_node(seed: int, pause_s: float, is_chosen: bool) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = Faulty(clock)
        endpoints = [node.address for node in cluster.nodes]
        options = {"balancer": "weighted", "weights": {FROZEN: 10}} if is_chosen else {}
        limit_s = 0.2 + (CHOSEN_HEAD_START_S if is_chosen else HEAD_START_S)  # A retry pauses briefly.
        async with aio.Client(
            endpoints, _transport=cluster, _clock=clock, _random=random.Random(seed), **options
        ) as client:
            for _ in range(6):
                began = clock.now()
                async with client.cache(prefix="switches/"):
                    assert clock.now() - began < limit_s
                await clock.sleep(pause_s)

    check()
