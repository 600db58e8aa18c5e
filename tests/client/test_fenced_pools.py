"""A block follows its calls into thread pools of every kind, and changes nothing else about those pools."""

import asyncio
import threading
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor, wait
from contextlib import nullcontext, suppress
from contextvars import ContextVar, copy_context

import pytest

from ostraka import Client, Fenced, LockError
from ostraka._aio.locks import blocks
from ostraka._util.clock import BootClock
from tests.client.blocking.threads import needs_fork, printed
from tests.client.both_clients import done, each_client, entered
from tests.client.shared_node import Node
from tests.client.writes import take_away
from tests.rigs.transport.real_node import ADDRESS

REQUEST = ContextVar("request", default=None)


@pytest.fixture
def node():
    return Node(BootClock())


@pytest.fixture
def client(node):
    with Client(ADDRESS, timeout=60, _transport=node) as client:
        yield client


def can_write(client):
    try:
        return bool(client.put("x", ""))
    except Fenced:
        return False


def lose(lock):
    assert lock.release_by_force()


class CopyingPool(ThreadPoolExecutor):
    """A pool that passes the whole context to its calls, as those of several frameworks do."""

    def submit(self, function, /, *args, **kwargs):
        return super().submit(copy_context().run, function, *args, **kwargs)


class PlainSubclass(ThreadPoolExecutor):
    pass


@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, PlainSubclass, CopyingPool])
@pytest.mark.parametrize("fate", ["normal end", "exception", "loss"])
def test_a_running_call_is_fenced_after_an_abnormal_end_but_its_thread_is_not(client, pool_class, fate):
    has_begun, has_ended = threading.Event(), threading.Event()

    def work():
        has_begun.set()
        has_ended.wait()
        return can_write(client), other_pool.submit(can_write, client).result()

    with pool_class(1) as pool, pool_class(1) as other_pool:
        with suppress(KeyError, LockError), client.lock("door") as lock:
            result = pool.submit(work)
            has_begun.wait()
            if fate == "loss":
                lose(lock)
            if fate == "exception":
                raise KeyError
        has_ended.set()
        assert result.result() == (fate == "normal end",) * 2
        assert pool.submit(can_write, client).result()


@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, CopyingPool])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_queued_call_that_begins_before_the_release_cannot_write_after_a_loss(
    client, monkeypatch, pool_class, is_lost
):
    has_failed = threading.Event()
    leave = blocks.leave

    def leave_and_run_the_call(lock, error):
        leave(lock, error)
        has_failed.set()
        wait([result])

    monkeypatch.setattr(blocks, "leave", leave_and_run_the_call)
    with pool_class(1) as pool, pool_class(1) as other_pool:
        pool.submit(has_failed.wait)
        with suppress(KeyError), client.lock("door") as lock:
            result = pool.submit(lambda: (can_write(client), other_pool.submit(can_write, client).result()))
            if is_lost:
                lose(lock)
            raise KeyError
        assert result.result() == (not is_lost,) * 2


@pytest.mark.parametrize("in_block", ["entry", "write", "exit"])
def test_a_block_that_spans_several_calls_fences_its_thread_until_it_is_left(client, in_block):
    inner = client.lock("inner", raise_on_release_error=False)

    def call(step, function, *args):
        with client.lock("door") if step == in_block else nullcontext():
            return pool.submit(function, *args).result()

    with ThreadPoolExecutor(1) as pool:
        call("entry", inner.__enter__)
        lose(inner)
        was_fenced = not call("write", can_write, client)
        call("exit", inner.__exit__, None, None, None)
        assert was_fenced
        assert pool.submit(can_write, client).result()


def test_a_call_gets_its_arguments_and_no_other_context(client):
    with ThreadPoolExecutor(1) as pool, client.lock("door"):
        pool.submit(int).result()  # The thread itself inherits the context in free-threaded Python.
        with REQUEST.set("of the block"):
            assert pool.submit(REQUEST.get).result() is None
        assert pool.submit(dict, function=1, pool=2, had_failed=3).result() == {
            "function": 1,
            "pool": 2,
            "had_failed": 3,
        }
        assert list(pool.map(pow, [2, 3], [3, 2])) == [8, 9]


def test_the_block_of_a_generator_follows_a_call_from_another_context(client):
    def steps():
        with client.lock("door", raise_on_release_error=False) as lock:
            yield
            lose(lock)
            yield pool.submit(can_write, client).result()

    with ThreadPoolExecutor(1) as pool:
        generator = steps()
        copy_context().run(next, generator)
        assert list(generator) == [False]


@each_client
@pytest.mark.parametrize("time_limit", [None, 60])
def test_run_in_executor_is_fenced_in_a_handler_and_in_the_blocks_of_both_clients(node, client, kind, time_limit):
    results = []

    async def scenario():
        async with node.client(timeout=60) as other:

            async def handle(job):
                holder = other if kind == "asyncio" else client
                async with entered(holder.lock("door", raise_on_release_error=False)) as lock:
                    await take_away(holder, lock)
                    results.append(await asyncio.get_running_loop().run_in_executor(None, can_write, client))

            jobs = other.queue("jobs")
            await done(jobs.put("job"))
            await jobs.run(handle, burst=True, time_limit=time_limit, stop_on_sigterm=False)

    asyncio.run(scenario())
    assert results == [False]


@pytest.mark.deep
def test_an_interpreter_pool_works_in_a_block(client):
    class Renamed(InterpreterPoolExecutor):
        pass

    with client.lock("door"), Renamed(1) as pool:
        assert pool.submit(pow, 2, 3).result() == 8


CLIENT = """
import logging
logging.disable()
from concurrent.futures import ThreadPoolExecutor
from ostraka import Client, Fenced
from ostraka._util.clock import BootClock
from tests.client.shared_node import ADDRESS, Node
client = Client(ADDRESS, timeout=60, _transport=Node(BootClock()))

def can_write(key="x"):
    try:
        return bool(client.put(key, ""))
    except Fenced:
        return False
"""

LOSS = """
pool = ThreadPoolExecutor(1)
with client.lock("door", raise_on_release_error=False) as lock:
    lock.release_by_force()
    print(pool.submit(can_write).result())
print(pool.submit(can_write).result())
"""

TRACING = """
def instrument():
    submit = ThreadPoolExecutor.submit
    def traced(pool, function, /, *args, **kwargs):
        return submit(pool, lambda: print("traced") or function(*args, **kwargs))
    ThreadPoolExecutor.submit = traced
"""


@pytest.mark.deep
def test_a_process_without_a_block_keeps_its_pools_unchanged():
    program = 'client.lock("door").acquire(); print(ThreadPoolExecutor.submit.__code__.co_name)'
    assert printed(CLIENT + program) == ["submit"]


@pytest.mark.deep
@pytest.mark.parametrize("earlier", ["", 'with client.lock("door"): pass\n'], ids=["inside", "outside"])
def test_the_wrapper_of_another_library_keeps_working(earlier):
    assert printed(CLIENT + TRACING + earlier + "instrument()" + LOSS) == ["traced", "False", "traced", "True"]


@pytest.mark.deep
def test_a_pool_of_greenlets_is_fenced():
    assert printed("from gevent import monkey; monkey.patch_all()" + CLIENT + LOSS) == ["False", "True"]


@pytest.mark.deep
def test_a_pool_thread_that_copies_its_context_inherits_no_block(monkeypatch):
    monkeypatch.setenv("PYTHON_THREAD_INHERIT_CONTEXT", "1")
    assert printed(CLIENT + "import sys; print(sys.flags.thread_inherit_context)" + LOSS) == ["1", "False", "True"]


@needs_fork
@pytest.mark.deep
def test_a_forked_process_is_not_fenced_by_a_lock_that_its_parent_has_acquired():
    program = """
import os, warnings
warnings.simplefilter("ignore", DeprecationWarning)
client.lock("x", timeout=600).acquire()
client.lock("x").release_by_force()
if os.fork() == 0:
    print(can_write(), flush=True)
    os._exit(0)
os.wait()
print(can_write())
"""
    assert printed(CLIENT + program) == ["True", "False"]
