"""Blocking calls from finalizers, signal handlers and logging handlers, which can run on any thread at any time."""

import gc
import itertools
import logging
import queue
import socket
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress

import pytest

from ostraka import Client, errors
from ostraka._blocking.logs import LOGGERS
from ostraka._blocking.loop import standby
from tests.client.blocking.threads import cluster as cluster
from tests.client.blocking.threads import loop_threads, printed, started
from tests.client.internals import background_loop, background_thread, core_of, link_of
from tests.garbage import collect_garbage
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.grpc_servers import WAIT_S


@pytest.fixture
def client(cluster):
    with Client(cluster.nodes[0].address, timeout=WAIT_S) as client:
        client.put("key", "old")
        yield client


def on_loop_thread(function):
    """Run a function on the background thread, as the garbage collector does, and return its result."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)

    background_loop().call_soon_threadsafe(run)
    return outcome.result(WAIT_S)


# -- on the background thread


@pytest.mark.deep
def test_calls_on_the_background_thread_return_their_results(client, cluster):
    def finalize():
        client.put_many({"a": "1", "b": "2"})
        client.transact(lambda transaction: transaction.put("key", transaction.get("key").value + b"er"))
        values = [each.value for each in client.range()]
        return values, client.get_many(["a"])[0].value, client.delete("a").deleted, client.get("a")

    assert on_loop_thread(finalize) == ([b"1", b"2", b"older"], b"1", 1, None)
    assert client.get("key").value == b"older"
    client.close()
    assert not cluster.sessions
    assert not [each for each in threading.enumerate() if each.name == standby.STANDBY_THREAD_NAME]


@pytest.mark.deep
@pytest.mark.parametrize("outlasts_the_delay", [False, True])
def test_a_collection_is_repeated_after_a_finalizer_has_blocked_the_collector(client, monkeypatch, outlasts_the_delay):
    finalized, repeated = threading.Event(), threading.Event()
    collect = gc.collect
    monkeypatch.setattr(gc, "collect", lambda: (collect(), repeated.set()))

    class Cycle:
        def __init__(self, finalize):
            self.finalize, self.cycle = finalize, self

        def __del__(self):
            self.finalize()

    def call_and_skip_a_collection():
        client.get("key")
        Cycle(finalized.set)
        collect()  # This does nothing, because a collection is in progress.
        if outlasts_the_delay:
            repeated.wait(WAIT_S)

    thresholds = gc.get_threshold()
    gc.set_threshold(0)
    try:
        on_loop_thread(lambda: (Cycle(call_and_skip_a_collection) and None, collect()))
        assert finalized.wait(WAIT_S)
    finally:
        gc.set_threshold(*thresholds)


def test_a_client_makes_its_first_call_on_the_background_thread(client, cluster):
    with Client(iter([cluster.nodes[0].address]), timeout=WAIT_S) as other:
        assert on_loop_thread(lambda: other.get("key").value) == b"old"


def test_a_closed_client_stays_closed_on_the_background_thread(client, cluster):
    (other := Client(cluster.nodes[0].address)).close()
    with pytest.raises(errors.ClientClosed):
        on_loop_thread(lambda: other.get("key"))


@pytest.mark.deep
def test_a_write_that_blocks_the_loop_for_too_long_continues_even_if_the_client_is_closed(client, cluster, monkeypatch):
    monkeypatch.setattr(standby, "STALL_SHARE", 0.0)
    cluster.hold(cluster.nodes[0], b"late")
    with pytest.raises(errors.OutcomeUnknown, match="continues in the background"):
        on_loop_thread(lambda: client.put("key", "late"))
    held = cluster.held.get(timeout=WAIT_S)
    closing = link_of(client._standby[0]).start_closing()
    assert not closing.wait_at_most(0.05)
    cluster.respond(cluster.nodes[0], held)
    assert closing.wait_at_most(WAIT_S)
    assert client.get("key").value == b"late"


def test_a_finalizer_leaves_time_to_renew_a_lock():
    with Client("a1:1", _transport=FakeCluster(1, lease_left_s=3000.0)) as client:
        client.put("key", "")
        budget = background_thread().stall_budget
        assert on_loop_thread(lambda: budget.time_to_spare(9000.0)) > 8000.0
        with client.lock("door", timeout=3000):
            assert 1000.0 < on_loop_thread(lambda: budget.time_to_spare(9000.0)) < 2000.0


@pytest.mark.parametrize("delays_a_call", [False, True])
def test_a_series_of_finalizers_is_limited_only_if_it_delays_another_call(client, delays_a_call):
    budget = background_thread().stall_budget
    in_flight = link_of(client)._in_flight

    def finalize():
        in_flight.update([object()] * delays_a_call)
        budget._blocked_since = budget._clock.now() - 1000.0
        budget.record_progress()
        in_flight.clear()
        return budget.time_to_spare(1000.0)

    assert (on_loop_thread(finalize) == 0.0) == delays_a_call


def test_a_release_on_the_background_thread_is_completed_afterwards():
    cluster = FakeCluster(1)
    with Client("a1:1", _transport=cluster) as client:
        (lock := client.lock("door", thread_local=False)).acquire()
        with pytest.raises(errors.OutcomeUnknown, match="continues in the background"):
            on_loop_thread(lock.release)
        cluster.locks.until(lambda: not cluster.locks.owners)


@pytest.mark.deep
def test_the_failure_of_a_call_in_the_background_is_logged(caplog):
    with Client("a1:1", _transport=FakeCluster(1)) as client:
        client.put("key", "")
        with pytest.raises(errors.OutcomeUnknown):
            on_loop_thread(client.lock("door").release)
    assert "failed in the background: lock error: lock 'door' cannot be released" in caplog.text


# -- logging handlers


@pytest.mark.parametrize("name", LOGGERS)
def test_a_logging_handler_can_wait_for_the_loop_while_the_loop_logs(name):
    handled = queue.SimpleQueue()

    class Storing(logging.Handler):
        def emit(self, record):
            if record.msg == "from the application":
                on_loop_thread(lambda: logger.error("from the loop"))
            client.put("log", record.msg)
            handled.put(record.msg)

    logger, handler = logging.getLogger(name), Storing(logging.ERROR)
    with Client("a1:1", _transport=FakeCluster(1)) as client:
        client.put("log", "")
        logger.addHandler(handler)
        try:
            logger.error("from the application")
            assert [handled.get(timeout=WAIT_S) for _ in range(2)] == ["from the application", "from the loop"]
        finally:
            logger.removeHandler(handler)
        assert client.get("log").value == b"from the loop"


def test_a_handler_for_debug_messages_does_not_repeat_the_first_call(caplog, monkeypatch):
    caplog.set_level(logging.DEBUG, "asyncio")
    with Client("a1:1", _transport=FakeCluster(1)) as client:
        monkeypatch.setattr(caplog.handler, "emit", lambda record: client.put("log", record.msg))
        assert client.put("key", "").revision == 2


# -- on a thread that holds a lock of the standard library

WHILE_HOLDING = """
import _imp, logging, threading
from ostraka import Client, errors
logging.getLogger("ostraka").addHandler(logging.NullHandler())
acquire, release = {lock}
client, unreachable = Client({address!r}, timeout=60), Client({dead!r}, timeout=0.1)
logging.getLogger("ostraka").setLevel(logging.INFO)
acquire()
print(client.put("key", "").revision)
try:
    unreachable.get("key")
except errors.Retryable:
    print("timed out")
client.close()
unreachable.close()
release()
"""


@pytest.mark.deep
@pytest.mark.parametrize(
    "lock",
    [
        "logging._lock.acquire, logging._lock.release",
        "threading._active_limbo_lock.acquire, threading._active_limbo_lock.release",
        "_imp.acquire_lock, _imp.release_lock",
    ],
    ids=["logging", "threading", "import"],
)
def test_a_process_can_make_its_first_call_while_the_interrupted_code_holds_a_lock(cluster, lock):
    address = cluster.nodes[0].address.replace("127.0.0.1", "localhost")
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        dead = f"127.0.0.1:{not_listening.getsockname()[1]}"
        assert printed(WHILE_HOLDING.format(lock=lock, address=address, dead=dead)) == ["2", "timed out"]


def test_the_loop_decides_whether_to_log_without_the_lock_of_logging(client, caplog):
    caplog.set_level(logging.INFO, "ostraka")  # This empties the caches, which `logging` fills under its lock.
    logger = logging.getLogger("ostraka")
    with logging._lock:
        assert on_loop_thread(lambda: [*map(logger.isEnabledFor, (logging.DEBUG, logging.INFO))]) == [False, True]


# -- on a thread that is inside the SDK


def interrupting(line, outer, handler):
    """Run `outer`, and `handler` before the Nth line of the portal, as a signal would. Return whether it has run."""
    lines, ran = itertools.count(), []

    def trace(frame, event, _):
        if frame.f_globals.get("__package__") != "ostraka._blocking.loop":
            return None
        if event == "line" and next(lines) == line:
            ran.append(handler())
        return trace

    def run():
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            outer()
        finally:
            sys.settrace(before)

    started(run).result(WAIT_S)
    return bool(ran)


@pytest.mark.deep
@pytest.mark.parametrize("on_other_thread", [False, True])
def test_a_call_can_interrupt_the_first_call_at_any_line(on_other_thread):
    def attempt(line):
        def inner():
            return client.put("inner", "")

        cluster = FakeCluster(1)
        with Client("a1:1", _transport=cluster) as client:
            handler = (lambda: started(inner).result(WAIT_S)) if on_other_thread else inner
            has_run = interrupting(line, lambda: client.put("outer", ""), handler)
            assert client.count() == 1 + has_run
        for thread in loop_threads():
            thread.join(WAIT_S)
        assert cluster.closed and loop_threads() == []
        return has_run

    assert len(list(itertools.takewhile(attempt, itertools.count()))) > 20


@pytest.mark.deep
@pytest.mark.parametrize("is_first", [False, True])
def test_close_can_interrupt_a_call_at_any_line(is_first):
    def attempt(line):
        def outer():
            with suppress(errors.OutcomeUnknown):
                try:
                    client.put("outer", "")
                except errors.ClientClosed:
                    assert b"outer" not in cluster.data

        cluster = FakeCluster(1)
        with Client("a1:1", _transport=cluster) as client:
            if not is_first:
                client.put("first", "")
            has_run = interrupting(line, outer, client.close)
        for thread in loop_threads():
            thread.join(WAIT_S)
        assert loop_threads() == []
        return has_run

    assert len(list(itertools.takewhile(attempt, itertools.count()))) > 10


def test_a_call_that_interrupts_a_read_of_a_cache_does_not_block_its_updates():
    with Client("a1:1", _transport=FakeCluster()) as client, client.cache(prefix="") as cache:
        with cache._mirror.lock:
            being_read = cache._mirror.entries
            started(lambda: (client.put("key", "value"), cache.sync())).result(WAIT_S)
        assert (being_read, cache["key"]) == ({}, b"value")


def test_a_subscription_can_be_closed_on_the_background_thread():
    with Client("a1:1", _transport=FakeCluster()) as client:
        called, may_call = threading.Event(), threading.Event()
        subscription = client.on_change("key")(lambda _: (called.set(), may_call.wait(WAIT_S), client.get("key")))
        client.put("key", "")
        assert called.wait(WAIT_S)
        on_loop_thread(lambda: (may_call.set(), subscription.close()))
        subscription.wait()


def test_the_loop_does_not_wait_for_the_thread_of_a_callback(monkeypatch):
    start, lost = threading.Thread.start, threading.Event()

    def start_with_finalizer(thread):
        if thread.name == "ostraka-on-lost":
            client.put("key", "")  # `start` waits for the new thread, on which the garbage collector can run.
        start(thread)

    with Client("a1:1", _transport=FakeCluster(1)) as client:
        monkeypatch.setattr(threading.Thread, "start", start_with_finalizer)
        client.lock("door", on_lost=lambda _: lost.set()).acquire()
        keeper = core_of(client).leasing.keeper
        on_loop_thread(lambda: keeper.lose(keeper.held[0]))
        assert lost.wait(WAIT_S)
        assert client._standby is None


@pytest.mark.deep
def test_a_finalizer_can_use_a_client_that_is_collected_with_it():
    class Session:
        def __del__(self):
            self.client.delete("key")

    cluster = FakeCluster(1)
    client, session = Client("a1:1", _transport=cluster), Session()
    session.client, session.cycle = client, session
    client.put("key", "")
    (thread,) = loop_threads()
    del client, session
    collect_garbage()
    thread.join(WAIT_S)
    assert not cluster.data and cluster.closed
