"""Caches, subscriptions and elections recover from outages and denials, and callbacks let other tasks run."""

import asyncio

import pytest

from ostraka import errors
from ostraka._aio.cache.mirror import FIRST_WAIT_S
from ostraka._aio.watches.watch import BUSY_S_MAX
from ostraka._core.state.lifecycle import DENIED_PAUSE_S
from ostraka._protocol.feed.feed import Batch
from ostraka.v1.watch_pb2 import Event
from tests.client.aio.watches.watching import (
    DENIAL,
    OUTAGE,
    SETTLED,
    WATCHED_SETTING,
    fail_requests,
    put_all,
    set_behavior,
    with_client,
)
from tests.client.blocking.threads import needs_fork, printed
from tests.client.core.leases.holding import holding
from tests.rigs.clocks import turns, virtual_time


class Iterations:
    """Counts the iterations of the event loop, until `stop` is called."""

    def __init__(self) -> None:
        self.count = 0
        self._tick()

    def _tick(self) -> None:
        self.count += 1
        self.stop = asyncio.get_running_loop().call_soon(self._tick).cancel


@pytest.mark.deep
@with_client
async def test_a_cache_is_not_current_from_an_outage_until_it_has_caught_up(cluster, client, clock) -> None:
    cache = client.cache(prefix="")
    assert not cache.current
    await cache
    await clock.sleep(100)
    assert cache.current
    fail_requests(cluster, OUTAGE)
    await clock.sleep(1)
    assert not cache.current
    await clock.sleep(30)
    assert (cache.current, cache) == (False, {})
    set_behavior(cluster, None)
    await client.put("a", "1")
    for _ in range(1000):
        assert "a" in cache or not cache.current
        await clock.sleep(0.01)
    assert cache.current
    await cache.close()
    assert not cache.current


@pytest.mark.parametrize("syncs", [False, True])
@with_client
async def test_a_cache_recovers_when_its_permission_is_granted_again(cluster, client, clock, syncs, caplog) -> None:
    cache = await client.cache(prefix="")
    await turns(SETTLED)
    fail_requests(cluster, DENIAL)
    await clock.sleep(12)
    assert not (cache.current or cache.closed)
    with pytest.raises(errors.PermissionDenied):
        cache.get("a")
    with pytest.raises(errors.PermissionDenied):
        await cache.sync()
    set_behavior(cluster, None)
    await client.put("a", "1")
    await (cache.sync(1) if syncs else clock.sleep(DENIED_PAUSE_S + 1))
    assert (cache.current, cache) == (True, {b"a": b"1"})
    assert sum("until access is restored" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("has_outage", [False, True])
@with_client
async def test_an_inherited_cache_waits_only_briefly_for_the_cluster(
    cluster, client, clock, has_outage, caplog
) -> None:
    await client.put("a", "old")
    async with client.cache(prefix="") as parent:
        parent._mirror._restart_in_child()
    await client.put("a", "new")
    set_behavior(cluster, OUTAGE if has_outage else None)
    began = clock.now()
    heir = parent._successor()
    await heir._mirror.settle()
    expected = (FIRST_WAIT_S, False, b"old") if has_outage else (0, True, b"new")
    assert (clock.now() - began, heir.current, heir["a"]) == expected
    await clock.sleep(30)
    set_behavior(cluster, None)
    await clock.sleep(15)
    assert (heir.current, heir["a"]) == (True, b"new")
    assert "could not start" not in caplog.text


@with_client
async def test_a_fork_in_the_middle_of_a_revision_completes_it(cluster, client, clock) -> None:
    def forking(events):
        yield events[0]
        batches[0] = batches[0]._replace(events=events)
        cache._mirror._restart_in_child()
        inherited.update(cache._mirror.entries)

    cache, inherited = await client.cache(prefix=""), {}
    batches = [Batch(b"\0", b"", forking([Event(kv={"key": key}) for key in (b"a", b"b")]), 2)]
    cache._mirror._apply_batches(batches)
    assert list(inherited) == [b"a", b"b"]


@needs_fork
@pytest.mark.deep
def test_a_process_that_is_forked_during_an_outage_reads_the_inherited_cache() -> None:
    program = """
import logging
logging.disable()
client.put("key", "on")
cache = client.cache("key")
for node in cluster.nodes:
    node.behaviour = lambda call: None
child_of(lambda: print(cache.text("key"), cache.current))
"""
    assert printed(WATCHED_SETTING + program) == ["on False"]


@with_client
async def test_a_cache_decodes_text_and_json(cluster, client, clock) -> None:
    await client.put_many({"text": "é", "json": '{"on": true}', "binary": b"\xff"})
    cache = await client.cache(prefix="")
    assert (cache.text("text"), cache.text("none"), cache.text("none", "off")) == ("é", None, "off")
    assert (cache.json("json"), cache.json("none"), cache.json("none", {})) == ({"on": True}, None, {})
    for lookup in (cache.text, cache.json):
        with pytest.raises(ValueError, match="binary"):
            lookup("binary")


@pytest.mark.deep
@with_client
async def test_a_subscription_that_nothing_waits_for_starts_after_the_outage(cluster, client, clock, caplog) -> None:
    await client.put("a", "")
    set_behavior(cluster, OUTAGE)
    keys = []
    subscription = client.on_change(prefix="", initial=True)(lambda event: keys.append(event.key))
    waiting = asyncio.create_task(subscription.started())
    await turns()
    waiting.cancel()  # A caller that has stopped waiting is no recipient of the error.
    await clock.sleep(60)
    set_behavior(cluster, None)
    await clock.sleep(15)
    assert (keys, subscription.error) == ([b"a"], None)
    assert sum("keeps trying" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("recipient", ["started", "wait", "on_error"])
@with_client
async def test_a_subscription_that_cannot_start_reports_that_to_a_recipient(cluster, client, clock, recipient) -> None:
    set_behavior(cluster, OUTAGE)
    reported = []
    subscription = client.on_change("key", on_error=reported.append if recipient == "on_error" else None)(print)
    try:
        await (clock.sleep(60) if recipient == "on_error" else getattr(subscription, recipient)())
    except errors.Retryable as error:
        reported.append(error)
    assert reported == [subscription.error]


@virtual_time
async def test_workers_candidates_and_observers_that_start_during_an_outage_recover(clock) -> None:
    async with holding(clock) as here:
        client, groups = here.client, here.cluster.node.groups
        away = groups.pop(1)
        election = client.election("a", value="host")
        waits = asyncio.gather(client.queue("a").take(), election.campaign(), anext(election.observe()))
        await here.pass_time(12)
        assert not waits.done()
        groups[1] = away
        await client.queue("a").put("job")
        job, *_ = await waits
        assert job.value == b"job" and election


@with_client
async def test_other_tasks_run_between_the_calls_of_a_subscription(cluster, client, clock) -> None:
    await put_all(client, *"abcde")
    iterations, calls = Iterations(), []
    client.on_change(prefix="", initial=True)(lambda event: calls.append(iterations.count))
    await turns(4 * SETTLED)
    iterations.stop()
    assert len(set(calls)) == 5


@with_client
async def test_other_tasks_run_during_a_slow_loop_over_a_watch(cluster, client, clock, monkeypatch) -> None:
    await put_all(client, *"abcde")
    iterations, seen, now = Iterations(), [], clock.now
    async with client.watch(prefix="", after=1, until=6) as watch:
        monkeypatch.setattr(clock, "now", lambda: now() + 2 * BUSY_S_MAX * len(seen))
        while await watch.poll():
            seen.append(iterations.count)
    iterations.stop()
    monkeypatch.undo()
    assert len(set(seen)) == 5


@virtual_time
async def test_other_tasks_run_between_the_reports_of_lost_leases(clock) -> None:
    calls = []
    async with holding(clock) as here:
        for _ in range(5):
            await here.client.lease(3, on_lost=lambda lease: calls.append(iterations.count)).grant()
        iterations = Iterations()
    iterations.stop()
    assert len(set(calls)) == 5
