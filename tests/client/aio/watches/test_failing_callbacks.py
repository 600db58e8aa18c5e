"""A subscription that needs every change repeats a call that has failed, and any other one continues."""

import asyncio
from contextlib import nullcontext

import pytest

from ostraka import errors
from ostraka._aio.watches import subscriptions
from ostraka._util.waiting import Backoff
from tests.client.aio.watches.watching import put_all, with_client
from tests.client.both_clients import done, each_client, listed, run_with


class Consumer:
    """A callback that fails for the key "b" a number of times, and reports each call to the test's event loop."""

    def __init__(self, failures, error=KeyError):
        self._failures = failures
        self._error = error
        self._loop = asyncio.get_running_loop()
        self._calls = asyncio.Queue()

    def __call__(self, event):
        self._loop.call_soon_threadsafe(self._calls.put_nowait, event.key.decode())
        if event.key == b"b" and self._failures:
            self._failures -= 1
            raise self._error("the database is locked")

    async def calls_until(self, key):
        calls = ""
        while not calls.endswith(key):
            calls += await self._calls.get()
        return calls


def repeat(monkeypatch, *, pause_s, for_s):
    monkeypatch.setattr(subscriptions, "REPEAT_BACKOFF", Backoff(pause_s))
    monkeypatch.setattr(subscriptions, "REPEAT_S", for_s)


async def write(client, keys):
    for key in keys:
        await done(client.put(key, ""))


@each_client
@pytest.mark.parametrize(
    ("options", "is_awaited", "expected"),
    [
        ({"after": 1}, False, "abbbc"),
        ({"on_error": print}, False, "abbbc"),
        ({}, True, "abbbc"),
        ({}, False, "abc"),
        ({"initial": True, "on_error": print}, True, "abc"),
    ],
    ids=["after", "on_error", "wait", "unobserved", "initial"],
)
def test_which_subscriptions_repeat_a_failed_call(kind, options, is_awaited, expected, monkeypatch, caplog):
    repeat(monkeypatch, pause_s=0.001, for_s=3600)

    async def scenario(client):
        consumer = Consumer(failures=2)
        subscription = client.on_change(prefix="", **options)(consumer)
        await done(subscription.started())
        with subscription._source.awaited() if is_awaited else nullcontext():  # `wait` would block this thread.
            await write(client, "abc")
            assert await consumer.calls_until("c") == expected
        await done(subscription.close())
        assert subscription.error is None

    run_with(kind, scenario)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [KeyError]


@each_client
@pytest.mark.parametrize("keys", ["ab", "abc"], ids=["last of its batch", "inside its batch"])
@pytest.mark.parametrize("error", [KeyError, errors.ClientClosed, asyncio.CancelledError])
def test_a_lasting_failure_ends_the_subscription_before_the_change(kind, keys, error, monkeypatch):
    repeat(monkeypatch, pause_s=0.001, for_s=0.005)

    async def scenario(client):
        await write(client, keys)
        reported = []
        subscription = client.on_change(prefix="", after=1, on_error=reported.append)(Consumer(10**9, error))
        with pytest.raises(error if issubclass(error, Exception) else RuntimeError) as raised:
            await done(subscription.wait())
        assert reported == [raised.value] == [subscription.error]

        rest = client.watch(prefix="", after=subscription.position, until=await done(client.position()))
        assert [event.key.decode() for event in await listed(rest)] == list(keys[1:])

    run_with(kind, scenario)


@each_client
def test_closing_ends_the_pause_and_leaves_the_position_before_the_change(kind, monkeypatch):
    repeat(monkeypatch, pause_s=3600, for_s=7200)

    async def scenario(client):
        await write(client, "ab")
        consumer = Consumer(failures=1)
        subscription = client.on_change(prefix="", after=1)(consumer)
        await consumer.calls_until("b")
        await done(subscription.close())
        assert (subscription.error, subscription.position.revisions) == (None, [2])

    run_with(kind, scenario)


@with_client
async def test_a_closed_subscription_does_not_log_that_it_repeats_a_call(cluster, client, clock, caplog):
    @client.on_change(prefix="", after=1)
    async def fail(event):
        await fail.close()
        raise KeyError

    await put_all(client, "a")
    await fail.wait()
    (message,) = [record.getMessage() for record in caplog.records if record.exc_info]
    assert "repeated" not in message


@with_client
async def test_each_change_has_30_seconds_with_growing_pauses(cluster, client, clock):
    times = {b"a": [], b"b": []}

    @client.on_change(prefix="", after=1)
    def fail(event):
        calls = times[event.key]
        calls.append(clock.now())
        if event.key == b"b" or calls[-1] - calls[0] < 20:
            raise KeyError

    await put_all(client, "a", "b")
    with pytest.raises(KeyError):
        await fail.wait()
    since_first = [time - times[b"b"][0] for time in times[b"b"]]
    assert since_first == pytest.approx([0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 11.3, 16.3, 21.3, 26.3, 30], abs=0.01)
