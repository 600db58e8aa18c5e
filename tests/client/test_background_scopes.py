"""Code that the SDK runs in the background is outside the lock's block and the transaction that have started it."""

import asyncio
import contextvars
import threading

import pytest

from ostraka._core import scopes
from tests.client.both_clients import done, each_client, entered, run_with


@pytest.fixture(autouse=True)
def _threads_inherit_the_context(monkeypatch):
    """Have the effect of `-X thread_inherit_context=1`, which is the default of free-threaded Python."""
    original = threading.Thread.__init__

    def inheriting(self, *arguments, context=None, **options):
        original(self, *arguments, context=contextvars.copy_context() if context is None else context, **options)

    monkeypatch.setattr(threading.Thread, "__init__", inheriting)


async def subscribe(client, report):
    subscription = client.on_change("key", after=1)(report)
    await done(subscription.started())
    return subscription


async def decode_in_a_cache(client, report):
    return await done(client.typed(bytes, codec=(bytes, report)).cache("key"))


@each_client
@pytest.mark.parametrize("start", [subscribe, decode_in_a_cache])
@pytest.mark.parametrize("block", [lambda client: client.lock("door"), lambda client: client.transaction()])
def test_a_callback_inherits_no_scope(kind, start, block):
    async def scenario(client):
        loop, seen = asyncio.get_running_loop(), asyncio.Queue()

        def report(_):
            loop.call_soon_threadsafe(seen.put_nowait, (scopes.transactions.get(), scopes.fenced_blocks.get()))

        async with entered(block(client)):
            running = await start(client, report)
        await done(client.put("key", ""))
        assert await seen.get() == ((), ())
        await done(running.close())

    run_with(kind, scenario)
