"""The blocking semaphore, read-write lock and barrier, and `cancel` from threads and signal handlers."""

import queue
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ostraka import Client, LockError, WaitCancelled
from tests.e2e.member import environment

pytestmark = pytest.mark.e2e

WAIT_S = 60.0

SIGNALS_AND_FORKS = """
import os, signal, sys, threading
import ostraka

client = ostraka.Client(sys.argv[1])
line = "_recipes/semaphore/signals/line/"
with client.semaphore("signals", 1) as held:
    if not (child := os.fork()):
        os._exit(int(bool(held) or held.acquire(blocking=False)))
    print(os.waitpid(child, 0)[1], held.owned())
    waiter = ostraka.Client(sys.argv[1]).semaphore("signals", 1)
    for handler in (signal.default_int_handler, lambda *_: waiter.cancel()):
        signal.signal(signal.SIGINT, handler)
        with client.watch(prefix=line) as watch:
            def interrupt():
                next(watch)
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            threading.Thread(target=interrupt).start()
            try:
                waiter.acquire()
            except (KeyboardInterrupt, ostraka.WaitCancelled) as error:
                print(type(error).__name__, next(watch).kind)
"""


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def pool():
    pool = ThreadPoolExecutor(4)
    yield pool
    pool.shutdown(wait=False)


def joined(client, pool, prefix, function):
    """Run a function on another thread, and return its future once it has joined the line of a recipe."""
    with client.watch(prefix=f"_recipes/{prefix}/line/", only="put") as watch:
        future = pool.submit(function)
        assert watch.poll(WAIT_S)
    return future


def token_of(permit):
    with permit:
        return permit.token


def test_threads_share_a_semaphore_and_each_owns_its_permit(client, pool):
    semaphore = client.semaphore("threads", 2, timeout=WAIT_S)
    with semaphore:
        assert pool.submit(token_of, semaphore).result() == 2
        with pytest.raises(LockError, match="not held by this thread"):
            pool.submit(semaphore.release).result()
        with semaphore:
            client.put("threads/key", "value", fence=semaphore)
            waiting = joined(client, pool, "semaphore/threads", lambda: token_of(semaphore))
            assert semaphore.locked() and not waiting.done()
        assert (waiting.result(), semaphore.token, semaphore.limit) == (4, 1, 2)


def test_a_read_write_lock_cancels_its_waiters_and_reports_a_loss(client, pool):
    lost = queue.Queue()
    lock = client.rwlock("threads", timeout=WAIT_S, on_lost=lost.put)
    lock.write().acquire()
    waiting = joined(client, pool, "rwlock/threads", lock.read().acquire)
    lock.cancel()
    with pytest.raises(WaitCancelled):
        waiting.result()
    assert repr(lock) == "<ostraka read-write lock 'threads', held for writing>"
    client.lock(lock.write().fence[0]).release_by_force()
    with pytest.raises(LockError, match="was lost"):
        lock.write().release()
    assert lost.get(timeout=WAIT_S) is lock


def test_threads_pass_a_barrier_together(client, pool):
    barrier = client.barrier("threads", 3)
    cancelled = joined(client, pool, "barrier/threads", barrier.wait)
    barrier.cancel()
    with pytest.raises(WaitCancelled):
        cancelled.result()
    assert list(pool.map(barrier.wait, [WAIT_S] * 3)) == [4, 4, 4]


def test_a_blocking_election_is_a_fence_and_can_be_cancelled(client):
    with client.election("threads", "me", timeout=WAIT_S) as election:
        client.put("threads/key", "value", fence=election)
        rival = client.election("threads")
        with pytest.raises(LockError, match="not free"):
            rival.campaign(blocking_timeout=0)
        assert rival.next_leader(rival.next_leader(0)[0], 0) is None
        rival.cancel()  # This does not affect a later observation.
        assert [(value, rival.cancel()) for value in rival.observe()] == [(b"me", None)]


def test_a_fork_holds_no_permit_and_an_interrupted_waiter_leaves_the_line(cluster):
    command = [sys.executable, "-c", SIGNALS_AND_FORKS, cluster.endpoints[0]]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert result.stdout == "0 True\nKeyboardInterrupt delete\nWaitCancelled delete\n", result.stderr
