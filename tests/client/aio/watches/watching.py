"""Sets up clients that watch a fake cluster."""

import asyncio
import functools
import inspect

from ostraka.aio import Client
from ostraka.errors import Status
from ostraka.v1.common_pb2 import NO_LEADER, PERMISSION_DENIED
from tests.client.blocking.threads import SETTING
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing

OUTAGE = failing(Status.UNAVAILABLE, NO_LEADER)
DENIAL = failing(Status.PERMISSION_DENIED, PERMISSION_DENIED)

HANG_S = 30
"""A wait that takes this long has hung."""

WATCHED_SETTING = f"""{SETTING}
client = Client("a1:1", _transport=(cluster := FakeCluster()))
"""
SETTLED = 50
"""More iterations of the event loop than a few requests and their responses take."""


def with_client(test):
    """Run a test with a cluster, a client and a clock, and check that closing the client leaves nothing behind."""

    @functools.wraps(test)
    def run(**fixtures) -> None:
        @virtual_time
        async def check(clock: VirtualClock) -> None:
            cluster, unhandled = FakeCluster(), []
            asyncio.get_running_loop().set_exception_handler(lambda loop, context: unhandled.append(context))
            async with client_of(cluster, clock) as client:
                await test(cluster, client, clock, **fixtures)
            await turns()
            assert (asyncio.all_tasks(), unhandled) == ({asyncio.current_task()}, [])

        check()

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[3:])
    return run


def set_behavior(cluster: FakeCluster, behavior) -> None:
    for node in cluster.nodes:
        node.behaviour = behavior


async def put_all(client: Client, *keys: str) -> None:
    for key in keys:
        await client.put(key, "")


def fail_requests(cluster, behavior) -> None:
    """Fail all further requests, and those that are waiting for a change."""
    set_behavior(cluster, behavior)
    cluster.watches.changes = lambda request: behavior(None)
    cluster.watches.wake()
    del cluster.watches.changes
