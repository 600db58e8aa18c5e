"""Timeouts and renewals follow real time while an application's test has replaced `time.monotonic`."""

import asyncio
import time

import pytest

from ostraka import Client, aio
from ostraka._util.clock import BootClock, time_limit
from tests.client.blocking.threads import started
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.grpc_servers import WAIT_S


@pytest.fixture(params=[-1e9, 2e9], ids=["past", "future"])
def freeze(request, monkeypatch):
    return lambda: monkeypatch.setattr(time, "monotonic", lambda: request.param)


def test_a_timeout_of_the_blocking_client_ends(freeze):
    with Client("a1:1", _transport=FakeCluster()) as client, client.watch("key") as watch:
        freeze()
        assert started(lambda: watch.poll(0.01)).result(WAIT_S) is None


def test_the_blocking_client_renews_a_lock_that_it_acquired_before_the_freeze(freeze):
    cluster = FakeCluster(1)
    with Client("a1:1", _transport=cluster) as client, client.lock("door", timeout=0.1):
        freeze()
        renewals = cluster.locks.renewals
        cluster.locks.until(lambda: cluster.locks.renewals > renewals + 1)


@pytest.mark.scaled
def test_timeouts_and_renewals_of_the_asyncio_client_continue(freeze):
    async def main():
        async with aio.Client("a1:1", _transport=FakeCluster()) as client, client.watch("key") as watch:
            assert await watch.poll(0.01) is None
        with pytest.raises(TimeoutError):
            async with time_limit(BootClock(), 0.01):
                await asyncio.Event().wait()
        cluster = FakeCluster(1)
        async with aio.Client("a1:1", _transport=cluster) as client, client.lock("door", timeout=0.1):
            await asyncio.to_thread(cluster.locks.until, lambda: cluster.locks.renewals > 1)

    freeze()
    started(lambda: asyncio.run(main())).result(WAIT_S)


def test_a_cancelled_timer_does_not_fire(freeze):
    async def main():
        clock, fired = BootClock(), []
        clock.call_at(clock.now(), lambda: fired.append(True)).cancel()
        await clock.sleep(0.01)
        return fired

    freeze()
    assert started(lambda: asyncio.run(main())).result(WAIT_S) == []
