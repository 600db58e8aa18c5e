"""Runs one `async def` scenario with the asyncio client and with the blocking client, against one real node."""

import asyncio
import inspect
from contextlib import asynccontextmanager

import pytest

from ostraka import Client
from ostraka._util.clock import BootClock
from tests.rigs.clocks import virtual_runner
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, over_shards

each_client = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


def run_with(kind, scenario, *split_keys):
    """Run `scenario(client)`, which awaits its calls with `done`. The asyncio client's shards split at these keys."""

    async def run_with_asyncio(clock):
        async with over_shards(clock, *split_keys) as client:
            await scenario(client)

    if kind == "asyncio":
        runner, clock = virtual_runner()
        with runner:
            runner.run(run_with_asyncio(clock))
    else:
        with Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as client:
            asyncio.run(scenario(client))


async def done(result):
    return await result if inspect.isawaitable(result) else result


def without_loop(coroutine):
    """Run a coroutine that makes only blocking calls."""
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


async def listed(items):
    return [item async for item in items] if hasattr(items, "__aiter__") else list(items)


@asynccontextmanager
async def entered(manager):
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value
