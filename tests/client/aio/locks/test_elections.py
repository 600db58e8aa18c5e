"""The calls of an election, against a real node."""

import asyncio

from ostraka.errors import WaitCancelled
from tests.client.both_clients import listed
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards


@virtual_time
async def test_an_observer_sees_each_leader_and_each_value(clock):
    async with over_shards(clock) as client:
        election, observer = client.election("scheduler"), client.election("scheduler")
        observing = asyncio.create_task(listed(observer.observe()))
        await clock.sleep(1)

        await election.campaign("first")
        await clock.sleep(1)
        assert "leader" in repr(election) and repr(observer) == "<ostraka election 'scheduler'>"
        await election.proclaim("second")
        assert await observer.leader() == b"second"
        await clock.sleep(1)
        await election.resign()
        assert await observer.leader() is None

        await clock.sleep(1)
        observer.cancel()
        await clock.sleep(1)
        assert observing.result() == [None, b"first", b"second", None]


@virtual_time
async def test_cancel_ends_a_campaign_and_an_observation_that_is_between_two_waits(clock):
    async with over_shards(clock) as client, client.election("scheduler", value="leader"):
        candidate = client.election("scheduler")
        campaigning = asyncio.create_task(candidate.campaign())
        await clock.sleep(1)

        observation = candidate.observe()
        assert await anext(observation) == b"leader"

        candidate.cancel()
        observing = asyncio.create_task(listed(observation))
        await clock.sleep(1)
        assert observing.result() == []
        assert isinstance(campaigning.exception(), WaitCancelled)
