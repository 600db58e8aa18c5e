"""No request leaves a reference cycle on a node, which almost never collects old cycles (`node/garbage.py`)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from ostraka._util.waiting import within
from ostraka.errors import OstrakaError
from tests.garbage import forbidding_cycles
from tests.simulation.stack.helpers import applications
from tests.simulation.stack.simulator.cluster import Cluster, Scenario, SimulatedClient, run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

ROUND_TRIP_S = 0.02
SETTLED_AFTER_S = 10.0
"""By then, the nodes have ended the work for the clients that have left."""

PROGRAMS = (
    applications.use_keys,
    applications.read_in_every_way,
    applications.write_across_shards,
    applications.transfer,
    applications.transfer,
    applications.transfer,
    applications.hold_a_lock,
    applications.hold_a_lock,
    applications.lead_an_election,
    applications.hold_a_lease,
    applications.watch,
    applications.run_a_job,
)
"""The repeated ones compete for their keys and their lock."""

TIMEOUT_S = 10.0
CUT_AFTER_S = [round_trips * ROUND_TRIP_S for round_trips in (2, 4, 7, 12)]

type Program = Callable[[SimulatedClient], Awaitable[None]]


async def finish(cluster: Cluster) -> None:
    await run_concurrently(cluster, lambda client, program: program(client), timeout=TIMEOUT_S)


async def cancel(cluster: Cluster) -> None:
    for seconds in CUT_AFTER_S:
        await run_concurrently(cluster, partial(run_for, seconds), timeout=TIMEOUT_S)


async def time_out(cluster: Cluster) -> None:
    for seconds in CUT_AFTER_S:
        await run_concurrently(cluster, partial(run_for, TIMEOUT_S), timeout=seconds)


async def run_for(seconds: float, client: SimulatedClient, program: Program) -> None:
    """Run a program until it ends, fails or has run for `seconds`."""
    clock = client.process.clock
    with suppress(OstrakaError):
        await within(clock, clock.now() + seconds, program(client))


async def run_concurrently(
    cluster: Cluster, runner: Callable[[SimulatedClient, Program], Awaitable[None]], *, timeout: float
) -> None:
    """Pass each program to `runner`, with a new client that is closed afterwards."""

    async def run_and_close(client: SimulatedClient, program: Program) -> None:
        async with client:
            await runner(client, program)

    clients = {cluster.client(timeout=timeout): program for program in PROGRAMS}
    await asyncio.gather(*(client.process.start(run_and_close(client, program)) for client, program in clients.items()))


@pytest.mark.parametrize("load", [finish, cancel, time_out])
def test_requests_leave_no_reference_cycles(load: Scenario) -> None:
    async def scenario(cluster: Cluster) -> None:
        operator = cluster.client()
        await operator.put_many({f"{letter}{number:02}": "" for letter in "an" for number in range(50)})
        await operator.split("n")
        await operator.split("t")
        await cluster.sleep(SETTLED_AFTER_S)

        with forbidding_cycles("ostraka_server"):
            await load(cluster)
            await cluster.sleep(SETTLED_AFTER_S)

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))
