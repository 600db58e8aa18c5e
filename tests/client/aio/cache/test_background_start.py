"""With `start_in_background`, subscriptions and caches can be created during an outage, and recover after it."""

import asyncio
import queue
import threading

import pytest

from ostraka import Client, errors
from tests.client.aio.watches.watching import DENIAL, HANG_S, OUTAGE, set_behavior, with_client
from tests.rigs.transport.cluster import FakeCluster


@pytest.mark.deep
@with_client
async def test_a_subscription_keeps_trying_although_it_has_recipients(cluster, client, clock) -> None:
    await client.put("a", "")
    set_behavior(cluster, OUTAGE)
    events, reported = [], []
    decorate = client.on_change(prefix="", initial=True, on_error=reported.append, start_in_background=True)
    started = asyncio.create_task(decorate(events.append).started())
    await clock.sleep(60)
    assert not started.done()
    set_behavior(cluster, None)
    await started
    await clock.sleep(1)
    assert ([event.key for event in events], reported) == ([b"a"], [])


@pytest.fixture
def failing_start(monkeypatch):
    """A blocking client during an outage, and a function that waits until a subscription has failed to start."""
    cluster, has_failed = FakeCluster(), threading.Event()
    monkeypatch.setattr("ostraka._core.state.lifecycle._logger.warning", lambda *arguments: has_failed.set())
    with Client("a1:1", _transport=cluster, timeout=HANG_S) as client:
        client.put("a", "")
        set_behavior(cluster, OUTAGE)
        yield cluster, client, lambda: has_failed.wait(HANG_S)


def test_a_blocking_subscription_raises_by_default(failing_start) -> None:
    _, client, _ = failing_start
    with pytest.raises(errors.Retryable):
        client.on_change("a", timeout=0.01)(print)


@pytest.mark.deep
def test_a_blocking_subscription_starts_after_the_outage(failing_start) -> None:
    cluster, client, wait_for_failure = failing_start
    events = queue.SimpleQueue()
    subscription = client.on_change("a", initial=True, timeout=0.1, start_in_background=True)(events.put)
    assert wait_for_failure()
    set_behavior(cluster, None)
    subscription.started()
    assert (events.get(timeout=HANG_S).key, subscription.error) == (b"a", None)


@pytest.mark.deep
@pytest.mark.parametrize("closes_client", [False, True])
def test_closing_ends_the_attempts_to_start(failing_start, closes_client) -> None:
    _, client, wait_for_failure = failing_start
    subscription = client.on_change("a", timeout=0.01, start_in_background=True)(print)
    assert wait_for_failure()
    (client if closes_client else subscription).close()
    subscription.wait()
    assert subscription.position is None


def test_a_permanent_error_ends_a_background_start() -> None:
    cluster, reported = FakeCluster(), []
    cluster.watches.compacted = 100
    with Client("a1:1", _transport=cluster, timeout=HANG_S) as client:
        subscription = client.on_change("a", on_error=reported.append, start_in_background=True)(print)
        for wait in (subscription.started, subscription.wait):
            with pytest.raises(errors.Compacted):
                wait()
    assert reported == [subscription.error]


@pytest.mark.deep
@pytest.mark.parametrize(("behavior", "error"), [(OUTAGE, errors.Retryable), (DENIAL, errors.PermissionDenied)])
@with_client
async def test_a_cache_raises_instead_of_looking_empty_until_it_is_loaded(
    cluster, client, clock, behavior, error
) -> None:
    await client.put("a", "1")
    set_behavior(cluster, behavior)
    began, cache = clock.now(), await client.cache(prefix="", start_in_background=True)
    assert clock.now() == began
    with pytest.raises(errors.Retryable, match="not loaded yet"):
        cache.get("a")
    await clock.sleep(60)
    assert not cache.current
    for read in (lambda: cache.get("a"), lambda: "a" in cache, lambda: len(cache), cache.snapshot):
        with pytest.raises(error):
            read()
    with pytest.raises(error):
        await cache.sync()
    set_behavior(cluster, None)
    await clock.sleep(15)
    assert (cache.current, cache) == (True, {b"a": b"1"})


@with_client
async def test_a_cache_that_is_closed_before_its_load_reports_that(cluster, client, clock) -> None:
    set_behavior(cluster, OUTAGE)
    async with client.cache(prefix="", start_in_background=True) as cache:
        await clock.sleep(10)
    with pytest.raises(errors.ClientClosed):
        cache.get("a")


@with_client
async def test_a_cache_that_is_inherited_before_its_load_keeps_trying(cluster, client, clock) -> None:
    await client.put("a", "1")
    set_behavior(cluster, OUTAGE)
    async with client.cache(prefix="", start_in_background=True) as parent:
        parent._mirror._restart_in_child()
        heir = parent._successor()
    await heir._mirror.settle()
    set_behavior(cluster, None)
    await clock.sleep(15)
    assert heir["a"] == b"1"


@pytest.mark.deep
def test_sync_waits_for_the_load_of_a_blocking_cache(failing_start) -> None:
    cluster, client, _ = failing_start
    with client.cache("a", start_in_background=True) as cache:
        assert not cache.current
        set_behavior(cluster, None)
        cache.sync()
        assert cache == {b"a": b""}
