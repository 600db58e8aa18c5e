"""Reads are balanced over the nodes of a real cluster by their load reports, and avoid a dead or hung node."""

import asyncio
import signal
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from ostraka.aio import Client
from ostraka.balancing import EndpointState
from tests.e2e.harness import Cluster, running, until
from tests.e2e.member import Member

pytestmark = pytest.mark.e2e


def with_follower(
    scenario: Callable[[Cluster, Client, Member], Coroutine[Any, Any, None]], directory: Path, **options: Any
) -> None:
    async def run() -> None:
        async with running(directory / "cluster") as cluster, cluster.client(**options) as client:
            await cluster.until_ready(client)
            await client.put("k", "v")
            await scenario(cluster, client, await cluster.follower(client))

    asyncio.run(run())


async def read(client: Client, count: int) -> None:
    for _ in range(count):
        found = await client.get("k")
        assert found is not None and found.value == b"v"


def state(client: Client, member: Member) -> EndpointState:
    return next(each for each in client.balancer.snapshot() if each.node == member.name)


def test_every_node_serves_reads_and_reports_its_utilization(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster, client: Client, follower: Member) -> None:
        async def is_connected() -> bool:
            await read(client, 3)
            return all(each.picks for each in client.balancer.snapshot())

        await until(is_connected, "the client has connected to every node")  # Until then, reads take detours.
        before = {each.address: each.picks for each in client.balancer.snapshot()}
        await read(client, 300)
        states = client.balancer.snapshot()
        assert len(states) == 3 and all(each.picks > before[each.address] + 80 for each in states)

        # The utilization has no upper bound here, because it reaches 1 on a machine whose syncs take 10 ms.
        assert all(each.utilization is not None and each.utilization > 0 for each in states), states

    with_follower(scenario, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("balancer", ["round_robin", "weighted"])
def test_a_dead_node_fails_no_read_and_regains_its_share_after_a_restart(tmp_path: Path, balancer: str) -> None:
    async def scenario(cluster: Cluster, client: Client, follower: Member) -> None:
        await read(client, 30)
        follower.signal(signal.SIGKILL)
        follower.wait()
        await read(client, 200)
        assert state(client, follower).state == "ejected"
        follower.start()

        async def is_back() -> bool:
            await read(client, 10)
            return state(client, follower).state == "serving"

        async def has_its_share() -> bool:
            before = state(client, follower).picks
            await read(client, 300)
            return state(client, follower).picks > before + 50

        await until(is_back, "the node receives reads again")
        # With weights, this happens only once the node's load reports no longer include its startup.
        await until(has_its_share, "the node has its share")

    with_follower(scenario, tmp_path, balancer=balancer)


@pytest.mark.long
def test_a_node_that_hangs_delays_one_read_for_a_second(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster, client: Client, follower: Member) -> None:
        await read(client, 30)
        follower.signal(signal.SIGSTOP)
        try:
            await read(client, 200)
            assert state(client, follower).state == "ejected"
        finally:
            follower.signal(signal.SIGCONT)

    with_follower(scenario, tmp_path, timeout=3.0)
