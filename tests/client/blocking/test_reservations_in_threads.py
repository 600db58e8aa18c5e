"""The synchronous client's transactions take turns at contended keys, on a node in another process."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ostraka.testing import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TIMEOUT_S = 120.0
THREADS = 6


class Interrupted(BaseException):
    """The exception of a signal handler."""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        cluster.client(timeout=TIMEOUT_S).split("m")
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client(timeout=TIMEOUT_S) as client:
        client.put_many({"a": "0", "z": "0"})
        yield client


def add_one(tx, *keys, for_update=True):
    for key in keys:
        tx.put(key, str(int(tx.get(key, for_update=for_update).value) + 1))


def values(client):
    return [int(each.value) for each in client.get_many(["a", "z"])]


def wait_for_waiters(cluster, client, count):
    """Poll the node until this many transactions are in the queue of the key "a"."""
    while sum(each.waiters for each in client.status(cluster.endpoints).contended_keys if each.key == b"a") != count:
        pass


@pytest.mark.parametrize("for_update", [False, True])
def test_threads_that_take_keys_in_opposite_orders_all_commit(client, for_update):
    def transfer(number):
        client.transact(lambda tx: add_one(tx, *("az" if number % 2 else "za"), for_update=for_update))

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(transfer, range(30)))
    assert values(client) == [30, 30]


def test_blocks_in_threads_wait_for_the_holder_and_then_commit_in_turn(cluster, client):
    def block():
        with client.transaction() as tx:
            add_one(tx, "a", "z")

    with ThreadPoolExecutor(THREADS) as pool:
        with client.transaction() as holder:
            add_one(holder, "a")
            blocks = [pool.submit(block) for _ in range(THREADS)]
            wait_for_waiters(cluster, client, THREADS)
        for each in blocks:
            each.result()
    assert values(client) == [THREADS + 1, THREADS]


def test_an_exception_from_a_signal_handler_takes_a_waiter_out_of_the_queue(cluster, client):
    def interrupt(*_):
        raise Interrupted

    def signal_the_waiter():
        wait_for_waiters(cluster, client, 1)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    holder = client.transaction()
    add_one(holder, "a")
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(signal_the_waiter)
            with pytest.raises(Interrupted):
                client.transact(lambda tx: add_one(tx, "a"))
    finally:
        signal.signal(signal.SIGUSR1, previous)

    wait_for_waiters(cluster, client, 0)
    assert holder.commit()
    client.transact(lambda tx: add_one(tx, "a"))
    assert values(client) == [2, 0]
