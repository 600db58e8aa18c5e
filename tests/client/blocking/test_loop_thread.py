"""The synchronous client's background thread, and its behavior on interruption, close, exit and fork."""

import pickle
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from ostraka import Client, aio, errors
from ostraka._blocking.call import BlockingCall
from ostraka._blocking.loop.thread import LoopThread
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Call, Reply
from tests.client.blocking.threads import SETTING, loop_threads, needs_fork, printed, started
from tests.garbage import collect_garbage
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import failing

WAIT_SECONDS_MAX = 10.0


def client_of(cluster: FakeCluster) -> Client:
    return Client("a1:1", _transport=cluster)


class Arrivals:
    """A node behaviour that never responds, and lets a test wait until `count` calls have arrived."""

    def __init__(self, count: int) -> None:
        self._left = count
        self._all_here = threading.Event()

    def __call__(self, call: Call) -> None:
        self._left -= 1
        if self._left == 0:
            self._all_here.set()

    def wait(self) -> None:
        assert self._all_here.wait(WAIT_SECONDS_MAX)


# -- threads


def test_calls_of_many_threads_share_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, callers = FakeCluster(1), 20
    node = cluster.nodes[0]
    holding, submitted, submit = threading.Event(), threading.Semaphore(0), LoopThread.submit

    def counting(thread: LoopThread, call: BlockingCall[object]) -> None:
        submit(thread, call)
        submitted.release()

    def hold_the_loop(call: Call) -> Reply:
        holding.set()
        assert all(submitted.acquire(timeout=WAIT_SECONDS_MAX) for _ in range(callers))
        return node.serve(call)

    with client_of(cluster) as client, ThreadPoolExecutor(callers) as pool:
        client.put("k0", "v")
        node.behaviour = hold_the_loop
        held = started(lambda: client.get("k"))
        assert holding.wait(WAIT_SECONDS_MAX)
        node.behaviour = None
        monkeypatch.setattr(LoopThread, "submit", counting)
        list(pool.map(lambda i: client.put(f"k{i}", "v"), range(callers)))
        monkeypatch.undo()
        held.result(WAIT_SECONDS_MAX)
    assert len(cluster.data) == callers
    assert max(len(call.command.puts.keys) for call in node.calls) == callers


def test_clients_share_a_thread_that_ends_with_the_last() -> None:
    assert loop_threads() == []
    first, second, third, unused = (client_of(FakeCluster()) for _ in range(4))
    assert loop_threads() == []  # The thread starts with the first call.
    first.put("k", "v")
    second.put("k", "v")
    (thread,) = loop_threads()
    assert thread.daemon
    first.close()
    third.put("k", "v")
    assert loop_threads() == [thread]
    assert second.get("k") is not None
    second.close()
    third.close()
    unused.close()
    assert loop_threads() == []
    with client_of(FakeCluster()) as fourth:
        fourth.put("k", "v")
        assert loop_threads() != [thread]
    assert loop_threads() == []


def test_an_acquisition_on_the_loop_thread_is_rejected_and_closing_there_does_not_wait() -> None:
    cluster = FakeCluster(1)
    node = cluster.nodes[0]
    client = client_of(cluster)
    rejections: list[BaseException] = []
    lock = client.lock("door")

    def call_back(call: Call) -> None:
        try:
            lock.acquire()
        except RuntimeError as error:
            rejections.append(error)
        client.close()

    node.behaviour = call_back
    with pytest.raises(errors.OutcomeUnknown):
        client.put("k", "v")
    for thread in loop_threads():
        thread.join(WAIT_SECONDS_MAX)
    assert cluster.closed
    assert len(rejections) == 1 and "would deadlock" in str(rejections[0])


# -- interruption


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Make SIGINT raise KeyboardInterrupt, even in a shell's background job, which ignores the signal."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("interruptible")
def test_an_interrupted_call_is_withdrawn() -> None:
    cluster = FakeCluster(1)
    node = cluster.nodes[0]
    main = threading.main_thread().ident
    assert main is not None

    def interrupt(call: Call) -> None:
        signal.pthread_kill(main, signal.SIGINT)

    with client_of(cluster) as client:
        node.behaviour = interrupt
        with pytest.raises(KeyboardInterrupt):
            client.put("k", "v")
        node.behaviour = None
        assert client.get("k") is None
        assert node.cancelled == [node.calls[0].id]


# -- closing


def test_closing_ends_the_calls_in_flight() -> None:
    cluster = FakeCluster(1)
    node = cluster.nodes[0]
    node.behaviour = arrivals = Arrivals(2)
    client = client_of(cluster)
    write, read = started(lambda: client.put("k", "v")), started(lambda: client.get("k"))
    arrivals.wait()
    client.close()
    assert isinstance(write.exception(WAIT_SECONDS_MAX), errors.OutcomeUnknown)
    assert isinstance(read.exception(WAIT_SECONDS_MAX), errors.ClientClosed)
    assert cluster.closed and loop_threads() == []
    client.close()
    for late in (lambda: client.get("k"), lambda: client.members(), lambda: list(client.range())):
        with pytest.raises(errors.ClientClosed, match=r"close\(\) was called"):
            late()


def test_closing_ends_a_call_that_waits_between_attempts() -> None:
    cluster = FakeCluster(1)
    tried = threading.Event()
    busy = failing(Status.RESOURCE_EXHAUSTED, pb.OVERLOADED, retry_after_ms=3_600_000)

    def respond(call: Call) -> Reply:
        tried.set()
        return busy(call)

    cluster.nodes[0].behaviour = respond
    client = client_of(cluster)
    call = started(lambda: client.put("k", "v", timeout=7200))
    assert tried.wait(WAIT_SECONDS_MAX)
    client.close()
    assert isinstance(call.exception(WAIT_SECONDS_MAX), errors.ClientClosed)


def test_a_client_without_calls_closes_without_a_thread() -> None:
    client = client_of(FakeCluster())
    client.close()
    assert loop_threads() == []
    with pytest.raises(errors.ClientClosed):
        client.get("k")


def test_a_range_of_a_closed_client_ends() -> None:
    cluster = FakeCluster(1)
    with client_of(cluster) as client:
        for i in range(20):
            client.put(f"key{i:03}", "v" * 50)
        found = client.range()
        next(found)
    with pytest.raises(errors.ClientClosed):
        list(found)


@pytest.mark.deep
def test_a_client_that_is_garbage_collected_is_closed() -> None:
    cluster = FakeCluster(1)
    client = client_of(cluster)
    client.put("k", "v")
    (thread,) = loop_threads()
    del client
    collect_garbage()
    thread.join(WAIT_SECONDS_MAX)
    assert not thread.is_alive() and cluster.closed


# -- processes


@pytest.mark.deep
def test_at_exit_an_open_client_is_closed_and_its_calls_end() -> None:
    before = """
import atexit
@atexit.register  # This is registered before the client's handler, so it runs after it.
def report():
    caller.join()
    print(ended, cluster.closed)
"""
    after = """
ended = []
def call():
    try:
        client.put("k", "v")
    except errors.OstrakaError as error:
        ended.append(type(error).__name__)
arrived = threading.Event()
cluster.nodes[0].behaviour = lambda call: arrived.set()
caller = threading.Thread(target=call, daemon=True)
caller.start()
arrived.wait()
"""
    assert printed(before + SETTING + after) == ["['OutcomeUnknown'] True"]


@pytest.mark.deep
@needs_fork
def test_a_process_forked_after_the_first_call_works_and_a_closed_client_stays_closed() -> None:
    program = """
attempt(client)
def work():
    attempt(client)
    child_of(lambda: attempt(client))
    client.close()
child_of(work)
attempt(client)
client.close()
child_of(lambda: attempt(client))
"""
    # Each process has its own copy of the fake cluster.
    assert printed(SETTING + program) == ["2", "3", "4", "3", "close() was called on this client"]


@pytest.mark.deep
@needs_fork
def test_a_process_forked_before_the_first_call_works() -> None:
    program = """
child_of(lambda: [attempt(client), client.close(), attempt(client)])
attempt(client)
client.close()
"""
    assert printed(SETTING + program) == ["2", "close() was called on this client", "2"]


@pytest.mark.parametrize("part", [lambda client: client, lambda client: client.lock("door"), lambda c: c.lease()])
@pytest.mark.parametrize("kind", [Client, aio.Client])
def test_pickling_names_the_remedy(kind, part):
    client = kind("a1:1", _transport=FakeCluster())
    with pytest.raises(TypeError, match=r"cannot be pickled.*in each process"):
        pickle.dumps(part(client))
