"""No subscription drops a call that has failed: it repeats the call, or retries it beside later events."""

import asyncio
from contextlib import nullcontext
from itertools import groupby, pairwise
from unittest.mock import patch

import pytest

from ostraka import errors
from ostraka._aio.watches import calls
from ostraka._util.waiting import Backoff
from ostraka.txn import Delete, Put
from tests.client.aio.watches.watching import HANG_S, OUTAGE, fail_requests, put_all, with_client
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
        keys = ""
        while not keys.endswith(key):
            keys += await self._calls.get()
        return keys


def repeat(monkeypatch, *, pause_s, for_s):
    monkeypatch.setattr(calls, "REPEAT_BACKOFF", Backoff(pause_s))
    monkeypatch.setattr(calls, "REPEAT_S", for_s)


def retry(monkeypatch, *, pause_s):
    monkeypatch.setattr(calls, "RETRY_BACKOFF", Backoff(pause_s))


class Database:
    """A function for either decorator that stores events, unless it is down or one of them has the value "bad"."""

    def __init__(self, *, failures=0):
        self.failures = failures
        self._loop = asyncio.get_running_loop()
        self._stored = asyncio.Queue()
        self._failed = asyncio.Queue()

    def store(self, events):
        events = events if isinstance(events, list) else [events]
        text = " ".join(f"{event.key.decode()}={event.text if event.kind == 'put' else None}" for event in events)
        events.clear()  # This must not affect a repetition.
        if self.failures or "bad" in text:
            self.failures = max(self.failures - 1, 0)
            self._loop.call_soon_threadsafe(self._failed.put_nowait, text)
            raise OSError("the database is down")
        self._loop.call_soon_threadsafe(self._stored.put_nowait, text)

    async def stored(self, count):
        return [await self._stored.get() for _ in range(count)]

    async def failed(self, count):
        return [await self._failed.get() for _ in range(count)]


async def subscribed(decorator, database):
    subscription = decorator(database.store)
    await done(subscription.started())
    return subscription


async def keys_after(client, position):
    rest = client.watch(prefix="", after=position, until=await done(client.position()))
    return "".join(event.key.decode() for event in await listed(rest))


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
def test_which_subscriptions_repeat_a_failed_call_before_the_next(
    kind, options, is_awaited, expected, monkeypatch, caplog
):
    repeat(monkeypatch, pause_s=0.001, for_s=3600)
    retry(monkeypatch, pause_s=3600)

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
        assert await keys_after(client, subscription.position) == keys[1:]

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
        own_times = times[event.key]
        own_times.append(clock.now())
        if event.key == b"b" or own_times[-1] - own_times[0] < 20:
            raise KeyError

    await put_all(client, "a", "b")
    with pytest.raises(KeyError):
        await fail.wait()
    since_first = [time - times[b"b"][0] for time in times[b"b"]]
    assert since_first == pytest.approx([0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 11.3, 16.3, 21.3, 26.3, 30], abs=0.01)


@each_client
@pytest.mark.parametrize("method", ["on_change", "on_transaction"])
def test_a_subscription_is_not_current_while_it_repeats_a_call(kind, method, monkeypatch):
    repeat(monkeypatch, pause_s=0.001, for_s=3600)

    async def scenario(client):
        database = Database(failures=10**9)
        subscription = await subscribed(getattr(client, method)(prefix="", on_error=print), database)
        await write(client, "ab")
        assert await database.failed(2) == ["a=", "a="]
        assert not subscription.current
        assert subscription.waiting_for == "the function store, which has raised OSError: the database is down"

        database.failures = 0
        assert await database.stored(2) == ["a=", "b="]
        assert (subscription.current, subscription.waiting_for) == (True, None)

    run_with(kind, scenario)


# -- subscriptions that follow the state


@each_client
@pytest.mark.parametrize("initial", [False, True])
def test_an_outage_of_the_function_loses_no_change(kind, initial, monkeypatch):
    retry(monkeypatch, pause_s=0.001)

    async def scenario(client):
        await write(client, "a")
        database = Database(failures=10**9)
        await subscribed(client.on_change(prefix="", initial=initial), database)
        await done(client.txn(then=[Put("b", "1"), Put("c", "1"), Put("d", "1")]))
        await done(client.txn(then=[Put("b", "2"), Delete("c"), Put("e", "2")]))
        while await database.failed(1) != ["e=2"]:
            pass

        database.failures = 0
        expected = ["a="] * initial + ["b=2", "c=None", "d=1", "e=2"]
        assert sorted(await database.stored(len(expected))) == expected

    run_with(kind, scenario)


@each_client
def test_a_bad_value_holds_back_only_the_status_until_a_newer_one_replaces_it(kind, monkeypatch):
    retry(monkeypatch, pause_s=3600)
    monkeypatch.setattr(calls, "POSITION_DELAY_S", 3600)

    async def scenario(client):
        database = Database()
        subscription = await subscribed(client.on_change(prefix=""), database)
        await write(client, "a")
        await done(client.txn(then=[Put("b", ""), Put("c", "bad")]))
        await write(client, "d")
        assert await database.stored(3) == ["a=", "b=", "d="]
        assert not subscription.current and "the function store" in subscription.waiting_for
        assert await keys_after(client, subscription.position) == "bcd"

        await write(client, "ce")
        assert await database.stored(2) == ["c=", "e="]
        assert subscription.current
        assert await keys_after(client, subscription.position) == ""

    run_with(kind, scenario)


@each_client
@pytest.mark.parametrize(("only", "initial"), [("put", False), ("put", True), ("delete", False)])
def test_a_change_that_the_filter_hides_ends_the_retry_of_its_key(kind, only, initial, monkeypatch):
    retry(monkeypatch, pause_s=3600)
    monkeypatch.setattr(calls, "POSITION_DELAY_S", 3600)

    async def scenario(client):
        async def deliver(key):
            await write(client, key)
            if only == "delete":
                await done(client.delete(key))
            await consumer.calls_until(key)

        consumer = Consumer(failures=1)
        subscription = client.on_change(prefix="", only=only, initial=initial)(consumer)
        await done(subscription.started())
        await deliver("b")
        await deliver("c")
        assert not subscription.current

        await done(client.delete("b") if only == "put" else client.put("b", ""))
        await deliver("d")
        await deliver("e")
        assert subscription.current

    run_with(kind, scenario)


@with_client
async def test_a_retry_pauses_and_holds_the_position_for_at_most_a_minute(cluster, client, clock, caplog):
    times = []

    @client.on_change(prefix="")
    def fail(event):
        times.append(clock.now())
        raise KeyError

    await fail.started()
    before = fail.position
    await put_all(client, "a")
    await clock.sleep(59)
    assert (fail.current, fail.position) == (False, before)
    await clock.sleep(2)
    assert fail.current and fail.position != before

    await clock.sleep(200)
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2, 60, 60], abs=0.01)
    assert len([record for record in caplog.records if record.exc_info]) == 1


@with_client
async def test_a_closed_subscription_keeps_its_position_before_a_retry(cluster, client, clock):
    subscription = await subscribed(client.on_change(prefix=""), Database(failures=10**9))
    before = subscription.position
    await put_all(client, "a")
    await clock.sleep(1)
    await subscription.close()
    await clock.sleep(100)
    assert (subscription.position, subscription.waiting_for) == (before, None)


@each_client
def test_a_retry_is_a_transaction_of_its_own_and_takes_turns_with_the_others(kind, monkeypatch):
    retry(monkeypatch, pause_s=0)

    async def scenario(client):
        loop = asyncio.get_running_loop()
        received = asyncio.Queue()
        await write(client, "abc")
        start = await done(client.position())
        for keys in ("de", "fg"):
            await done(client.txn(then=[Put(key, "") for key in keys]))

        @client.on_change(prefix="", initial=True, after=start)
        def subscription(event):
            loop.call_soon_threadsafe(
                received.put_nowait, event.key.decode() + "*" * event.initial + " " * (not event.more)
            )
            if event.key == b"a":
                raise KeyError

        text = ""
        while "g" not in text:
            text += await received.get()
        await done(subscription.close())
        assert [word for word, _ in groupby(text.split())] == ["a*b*c*", "a", "de", "a", "fg"]

    run_with(kind, scenario)


@with_client
async def test_retries_continue_during_an_outage_of_the_cluster(cluster, client, clock):
    database = Database(failures=8)
    await subscribed(client.on_change(prefix=""), database)
    await put_all(client, "a")
    await database.failed(1)
    fail_requests(cluster, OUTAGE)
    assert await database.stored(1) == ["a="]


# -- whole transactions


@each_client
@pytest.mark.parametrize("options", [{}, {"on_error": print}], ids=["state", "every change"])
def test_a_transaction_is_repeated_as_a_whole(kind, options, monkeypatch):
    repeat(monkeypatch, pause_s=0.001, for_s=3600)
    retry(monkeypatch, pause_s=0.001)

    async def scenario(client):
        database = Database(failures=2)
        await subscribed(client.on_transaction(prefix="", **options), database)
        await done(client.txn(then=[Put(key, "1") for key in "amz"]))
        assert [*await database.failed(2), *await database.stored(1)] == ["a=1 m=1 z=1"] * 3

        await write(client, "bc")
        assert await database.stored(2) == ["b=", "c="]

    run_with(kind, scenario, b"m")


@each_client
@pytest.mark.parametrize("count", [0, 1, 1200])
def test_the_first_call_has_the_whole_initial_state(kind, count, monkeypatch):
    retry(monkeypatch, pause_s=0.001)

    async def scenario(client):
        rows = {f"{number:04}": "1" for number in range(count)}
        await done(client.put_many(rows))
        database = Database(failures=1)
        await subscribed(client.on_transaction(prefix="", initial=True), database)
        assert await database.stored(1) == await database.failed(1) == [" ".join(f"{key}=1" for key in rows)]

        await write(client, "a")
        assert await database.stored(1) == ["a="]

    run_with(kind, scenario, b"0500")


@each_client
def test_later_transactions_join_a_failed_one_until_its_value_is_corrected(kind, monkeypatch):
    retry(monkeypatch, pause_s=0.001)

    async def scenario(client):
        database = Database()
        subscription = await subscribed(client.on_transaction(prefix=""), database)
        await done(client.txn(then=[Put("b", "bad"), Put("c", "1"), Put("d", "1")]))
        await done(client.txn(then=[Put("a", "2"), Delete("c")]))
        while await database.failed(1) != ["a=2 b=bad c=None d=1"]:
            pass
        assert not subscription.current

        await done(client.put("b", "3"))
        assert await database.stored(1) == ["a=2 b=3 c=None d=1"]

    run_with(kind, scenario)


@with_client
async def test_a_write_during_the_pause_of_a_failed_state_costs_no_pass_over_that_state(
    cluster, client, clock, monkeypatch
):
    retry(monkeypatch, pause_s=60)
    await put_all(client, *"abc")
    database = Database(failures=1)
    await subscribed(client.on_transaction(prefix="", initial=True), database)
    await database.failed(1)

    with patch.object(calls, "_combined", wraps=calls._combined) as combined:
        for key in "cded":
            await put_all(client, key)
            await clock.sleep(1)
        (text,) = await database.stored(1)
    assert [pair[0] for pair in text.split()] == list("abcde")
    assert combined.call_count == 1


@each_client
def test_the_position_includes_a_transaction_only_in_its_call_and_after_its_success(kind, monkeypatch):
    repeat(monkeypatch, pause_s=0.001, for_s=0.005)

    async def scenario(client):
        positions = []

        @client.on_transaction(prefix="", on_error=print)
        def subscription(events):
            positions.append(subscription.position)
            raise KeyError

        await done(subscription.started())
        await done(client.txn(then=[Put("a", ""), Put("b", "")]))
        with pytest.raises(KeyError):
            await done(subscription.wait())
        assert await keys_after(client, subscription.position) == "ab"
        assert {await keys_after(client, position) for position in positions} == {""}

    run_with(kind, scenario)


@each_client
def test_a_typed_function_takes_whole_transactions(kind):
    async def scenario(client):
        loop = asyncio.get_running_loop()
        received = loop.create_future()
        await done(client.put_many({"n/a": "1", "n/b": "2"}))

        @client.typed(int, prefix="n/").on_transaction(initial=True)
        def subscription(events):
            loop.call_soon_threadsafe(received.set_result, {event.key: event.value for event in events})

        assert await received == {"a": 1, "b": 2}

    run_with(kind, scenario)


# -- fork servers


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"on_error": print}, ["b="]), ({}, ["a=", "b="]), ({"after": 1}, None)],
    ids=["on_error", "state", "after"],
)
def test_a_worker_that_starts_after_a_compaction_gets_every_later_change(options, expected):
    async def scenario(client):
        database = Database()
        subscription = await subscribed(client.on_change(prefix="", **options), database)
        assert subscription._suspend(HANG_S)
        await write(client, "aa")
        client.compact(client.position())

        subscription._resume()
        await write(client, "b")
        if expected is None:
            with pytest.raises(errors.Compacted):
                subscription.wait()
        else:
            assert await database.stored(len(expected)) == expected

    run_with("blocking", scenario)
