"""The synchronous client's watches, caches and subscriptions, against a fake cluster."""

import itertools
import queue
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf

import pytest

from ostraka import Client, errors
from ostraka._aio.watches.delivery import Delivery
from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.feed.feed import Batch
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.watch_pb2 import Event
from tests.client.aio.watches.watching import HANG_S, WATCHED_SETTING
from tests.client.blocking.threads import needs_fork, printed
from tests.rigs.transport.cluster import FakeCluster


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def client(cluster: FakeCluster) -> Iterator[Client]:
    with Client("a1:1", _transport=cluster, timeout=HANG_S) as client:
        yield client


def put_all(client: Client, *keys: str) -> None:
    for key in keys:
        client.put(key, "")


def test_a_watch_has_started_when_it_is_returned(client: Client) -> None:
    client.put("old", "")
    with client.watch(prefix="") as watch:
        assert (watch.poll(0), watch.poll_revision(0.001), list(watch.events(0))) == (None, [], [])
        client.put("new", "value")
        client.delete(everything=True)
        assert next(watch)[:3] == ("put", b"new", b"value")
        assert [event.key for event in watch.poll_revision()] == [b"new", b"old"]
    assert (watch.closed, list(watch), watch.position.revisions) == (True, [], [4])


def test_the_iteration_ends_at_the_end_position(client: Client) -> None:
    put_all(client, "a", "b", "c")
    watch = client.watch(prefix="", after=1, until=3)
    assert ([event.key for event in watch], watch.closed) == ([b"a", b"b"], True)


def test_errors_of_the_start_are_raised_by_the_call(client: Client, cluster: FakeCluster) -> None:
    with pytest.raises(TypeError, match="needs the keys"):
        client.on_change(print)
    with pytest.raises(ValueError, match="the key is empty"):
        client.on_change("")
    cluster.watches.compacted = 100
    for start in (client.watch, client.cache, lambda key: client.on_change(key)(print)):
        with pytest.raises(errors.Compacted):
            start("key")


def test_another_thread_can_end_the_iteration(client: Client, cluster: FakeCluster) -> None:
    with ThreadPoolExecutor() as pool, client.watch("key") as watch:
        iteration = pool.submit(list, watch)
        assert cluster.watches.holds.acquire(timeout=HANG_S)
        watch.close()
        assert iteration.result(HANG_S) == []
        assert cluster.watches.withdrawals.acquire(timeout=HANG_S)


def test_closing_the_client_ends_watches_subscriptions_and_caches(client: Client) -> None:
    watch, subscription, cache = client.watch("key"), client.on_change("key")(print), client.cache("key")
    with ThreadPoolExecutor() as pool:
        iteration = pool.submit(list, watch)
        client.close()
        assert isinstance(iteration.exception(HANG_S), errors.ClientClosed)
    subscription.wait()
    assert (cache.closed, cache) == (True, {})


@pytest.mark.parametrize("method", ["watch", "cache"])
def test_dropping_a_watch_or_cache_withdraws_its_request(client: Client, cluster: FakeCluster, method: str) -> None:
    follower = getattr(client, method)("key")
    assert cluster.watches.holds.acquire(timeout=HANG_S)
    del follower
    assert cluster.watches.withdrawals.acquire(timeout=HANG_S)


def test_a_cache_follows_the_changes_until_it_is_closed(client: Client) -> None:
    client.put("a", "1")
    with client.cache(prefix="") as cache:
        client.put("b", "2")
        cache.sync()
    client.put("c", "3")
    assert (cache, cache.closed) == ({b"a": b"1", b"b": b"2"}, True)
    with pytest.raises(errors.ClientClosed):
        cache.sync()


@pytest.mark.parametrize("kind", [ZeroDivisionError, SystemExit])
def test_a_callback_may_use_the_client_and_its_exceptions_are_logged(client: Client, kind, caplog) -> None:
    values = queue.Queue()

    @client.on_change(prefix="")
    def fail(event) -> None:
        values.put(client.get(event.key).value)
        raise kind

    client.put("a", "1")
    client.put("b", "2")
    assert [values.get(timeout=HANG_S) for _ in range(2)] == [b"1", b"2"]
    fail.close()
    assert ([record.exc_info[0] for record in caplog.records], fail.error) == ([kind, kind], None)


@pytest.mark.parametrize("closed", ["subscription", "client"])
def test_a_callback_can_close_its_subscription_or_the_client(client: Client, closed: str) -> None:
    put_all(client, "a", "b")
    keys, is_assigned = [], threading.Event()

    @client.on_change(prefix="", after=1)
    async def once(event) -> None:
        is_assigned.wait(HANG_S)
        (client if closed == "client" else once).close()
        keys.append(event.key)

    is_assigned.set()
    once.wait()
    assert (keys, once.position.revisions) == ([b"a"], [2])


def test_the_error_that_ends_a_subscription_is_reported(client: Client, cluster: FakeCluster) -> None:
    reported = []
    subscription = client.on_change("key", on_error=reported.append)(print)
    cluster.watches.compacted = 100
    client.put("key", "")
    with pytest.raises(errors.Compacted) as raised:
        subscription.wait()
    assert reported == [raised.value] == [subscription.error]


def test_events_that_an_interrupted_wait_has_received_end_the_next_wait(client: Client) -> None:
    with client.watch("key") as watch:
        client.put("key", "")
        assert watch._receive(inf)  # This stands for a wait that completed just after the thread had left it.
        assert watch._receive(0)
        assert watch.poll(0).key == b"key"


@pytest.mark.deep
@pytest.mark.parametrize("method", ["take", "take_revision"])
def test_an_interrupt_at_any_line_affects_only_the_events_that_are_being_returned(method: str) -> None:
    for lines in itertools.count():
        delivery, countdown = Delivery(Cursor((b"a",), (1,), b""), initial=False), itertools.count(lines, -1)
        for revisions in ([], [2, 3, 4], [5]):
            events = [Event(kv=KeyValue(key=b"a", mod_revision=revision)) for revision in revisions]
            delivery.batches.append(Batch(b"a", b"", events, max(revisions, default=1)))
        taken, tracer = [], sys.gettrace()

        def interrupt(frame, kind, argument, countdown=countdown):
            if kind == "line" and next(countdown) == 0:
                raise KeyboardInterrupt
            is_traced = frame.f_globals["__name__"].startswith("ostraka.") and frame.f_code.co_name != "<genexpr>"
            return interrupt if is_traced else None

        try:
            sys.settrace(interrupt)
            with suppress(KeyboardInterrupt):
                while result := getattr(delivery, method)():
                    taken += result if method == "take_revision" else [result]
        finally:
            sys.settrace(tracer)
        being_returned = 2 + len(taken)
        revisions = [event.revision for event in (*taken, *iter(delivery.take, None))]
        assert revisions in ([2, 3, 4, 5], [each for each in (2, 3, 4, 5) if each != being_returned])
        assert delivery.position.revisions == [5]
        if next(countdown) >= 0:
            break
    assert lines > 30


@pytest.mark.deep
def test_a_program_exits_silently_with_open_watches_caches_and_subscriptions() -> None:
    program = """
watch, cache = client.watch("key"), client.cache("key")
client.on_change("key")(print)
print("done")
"""
    assert printed(WATCHED_SETTING + program) == ["done"]


@pytest.mark.deep
@needs_fork
def test_a_forked_process_gets_errors_instead_of_a_silent_watch_or_subscription() -> None:
    program = """
import warnings
from ostraka import ClientClosed
warnings.simplefilter("ignore", DeprecationWarning)
watch, subscription = client.watch("key"), client.on_change("key")(lambda event: None)
def work():
    for call in (watch.poll, subscription.wait):
        try:
            call()
        except ClientClosed:
            print("closed", flush=True)
    watch.close()
    subscription.close()
child_of(work)
client.put("key", "value")
print(next(watch).value)
"""
    assert printed(WATCHED_SETTING + program) == ["closed", "closed", "b'value'"]


@pytest.mark.parametrize(
    ("keys", "inside", "outside", "remedy"),
    [
        ({"prefix": "flags/"}, "flags/dark", "dark", "the whole key, b'flags/dark'"),
        ({"key": "a"}, "a", "ab", "its only key is b'a'"),
        ({"key": "a", "end": "c"}, "b", "c", "with its prefix"),
    ],
)
def test_a_lookup_outside_the_keys_of_a_cache_raises(client, keys, inside, outside, remedy):
    with client.cache(**keys) as cache, client.cache(prefix="") as everything:
        assert (cache.get(inside), everything.get(outside)) == (None, None)
        for read in (cache.get, cache.text, cache.json, cache.entry, cache.__getitem__, cache.__contains__):
            with pytest.raises(ValueError, match=f"can never contain b'{outside}': .*{remedy}"):
                read(outside)
