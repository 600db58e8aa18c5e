"""Programs that fork while they use a client. Run one as `python -m tests.e2e.forking.forks NAME`."""

import asyncio
import multiprocessing
import os
import socket
import stat
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from prometheus_client import CollectorRegistry

from ostraka import Client, LockError, aio
from ostraka.errors import ClientClosed
from ostraka.prometheus import register

warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)

PREFIX = "/".join(sys.argv[1:]) + "/"

client = Client.from_env(timeout=30)


@contextmanager
def raises(kind: type[BaseException]) -> Iterator[None]:
    """Check that a block raises an exception. Importing pytest would double the running time of these programs."""
    with suppress(kind):
        yield
        raise AssertionError(f"{kind.__name__} was not raised")


def join(child: int) -> None:
    assert os.waitpid(child, 0)[1] == 0


def in_child(work: Callable[[], object]) -> None:
    """Run `work` in a child that then exits normally, through all `with` blocks, exit handlers and finalizers."""
    if (child := os.fork()) == 0:
        work()
        sys.exit()
    join(child)


@client.transactional
def increment(tx, key: str) -> None:
    found = tx.get(key)
    tx.put(key, str(int(found.value) + 1 if found else 1))


def held_locks_and_leases() -> None:
    """A child holds nothing of its parent's, and releases nothing, however it leaves the blocks."""
    lock, election, plain = client.lock(PREFIX + "a"), client.election(PREFIX + "b"), client.lock(PREFIX + "c")

    def check() -> None:
        assert not lock and not election and not plain and lease.lost
        assert not lock.acquire(blocking=False)
        with raises(LockError):
            plain.release()
        with raises(LockError):
            client.put(PREFIX + "fenced", "", fence=lock)
        assert not lease.revoke()
        assert not registration
        with raises(ClientClosed):
            registration.update("child")

    plain.acquire()
    with client, lock, election, client.lease(60) as lease, ExitStack() as stack:
        stacked = stack.enter_context(client.lock(PREFIX + "d"))
        registration = stack.enter_context(client.register(PREFIX + "service", "parent", ttl=60))
        client.put(PREFIX + "leased", "", lease=lease)
        in_child(lambda: None)
        in_child(check)
        in_child(lambda: in_child(check))
        if (child := os.fork()) == 0:
            return
        join(child)
        assert lock.owned() and election.lock.owned() and plain.owned() and stacked.owned()
        assert client.get(PREFIX + "leased") is not None
        assert registration and client.get(PREFIX + "service").text == "parent"


def module_level_objects() -> None:
    lock, lease, registry = client.lock(PREFIX + "lock"), client.lease(60), CollectorRegistry()
    register(client, registry=registry)
    parents_id = lease.id

    def reads() -> float:
        return sum(one.value for each in registry.collect() for one in each.samples if "reads_total" in one.name)

    def work() -> None:
        assert reads() == 0
        with lock, lease:
            assert lease.id != parents_id
            assert lock.info().holder.by.pid == os.getpid()
            increment(PREFIX + "count")
        assert reads() > 0

    in_child(work)
    with lock:
        increment(PREFIX + "count")
    in_child(work)
    lease.grant()
    in_child(work)
    assert lease.renew() and client.get(PREFIX + "count").value == b"4"


def busy_threads() -> None:
    """Each increment is applied once, although children are forked in the middle of other threads' calls."""
    stop, counts = threading.Event(), [0, 0, 0]

    def count(index: int) -> None:
        while not stop.is_set():
            with client.lock(f"{PREFIX}lock{index}"):
                increment(f"{PREFIX}{index}")
            counts[index] += 1

    def work() -> None:
        increment(PREFIX + "children")
        cache.sync()
        assert cache[PREFIX + "children"] == client.get(PREFIX + "children").value

    cache = client.cache(prefix=PREFIX)
    threads = [threading.Thread(target=count, args=(index,)) for index in range(len(counts))]
    for thread in threads:
        thread.start()
    try:
        for _ in range(5):
            in_child(work)
    finally:
        stop.set()
    for thread in threads:
        thread.join()
    cache.sync()
    assert [int(cache.get(f"{PREFIX}{name}", 0)) for name in (0, 1, 2, "children")] == [*counts, 5]


def watches_and_scans() -> None:
    keys = [f"{PREFIX}rows/{index}".encode() for index in range(6)]
    for key in keys:
        client.put(key, "")
    rows = client.range(prefix=PREFIX + "rows/", page_size=1)
    first = [next(rows).key, next(rows).key]  # The third page is being prefetched.
    watch, cache, unread = client.watch(PREFIX + "k"), client.cache(PREFIX + "k"), client.cache(PREFIX + "k")
    changed = threading.Event()
    subscription = client.on_change(PREFIX + "k")(lambda event: changed.set())

    def work() -> None:
        assert first + [row.key for row in rows] == keys
        client.put(PREFIX + "k", "child")
        cache.sync()  # On a slow machine, the first read can return the inherited value.
        assert cache[PREFIX + "k"] == b"child"
        for call in (watch.poll, subscription.wait):
            with raises(ClientClosed):
                call()
        for each in (watch, subscription, cache, unread):
            each.close()

    in_child(work)
    assert first + [row.key for row in rows] == keys
    assert next(watch).value == b"child" and changed.wait(30)
    unread.sync()
    assert unread[PREFIX + "k"] == b"child"


def running_event_loop() -> None:
    shared = aio.Client.from_env(timeout=30)
    lock = shared.lock(PREFIX + "lock")

    async def child(cache, subscription) -> None:
        async with shared:
            assert not lock and not await lock.acquire(blocking=False)
            await shared.put(PREFIX + "k", "child")
            with raises(ClientClosed):
                cache.snapshot()
            with raises(ClientClosed):
                await subscription.wait()
            await subscription.close()
            await cache.close()

    async def parent() -> None:
        async with shared, lock, shared.cache(prefix=PREFIX) as cache:
            subscription = shared.on_change(prefix=PREFIX)(lambda event: None)
            await subscription.started()
            process = multiprocessing.get_context("fork").Process(
                target=lambda: asyncio.run(child(cache, subscription))
            )
            process.start()
            await asyncio.to_thread(process.join)
            await cache.sync()
            assert process.exitcode == 0 and await lock.owned() and cache[PREFIX + "k"] == b"child"

    asyncio.run(parent())


def paused_event_loop() -> None:
    """A child that exits does not finalize the parent's event loop, with which it shares an epoll instance."""
    shared, loop = aio.Client.from_env(timeout=30), asyncio.new_event_loop()
    lock = shared.lock(PREFIX + "lock")
    loop.run_until_complete(lock.acquire())
    epoll = Path(f"/proc/self/fdinfo/{loop._selector.fileno()}")
    registered = epoll.read_text()
    in_child(lambda: None)
    assert epoll.read_text() == registered
    assert loop.run_until_complete(lock.owned())
    loop.run_until_complete(shared.close())
    loop.close()


def connections() -> None:
    """A child has none of its parent's connections, so they end when the parent dies."""

    def count() -> int:
        found = 0
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with socket.socket(fileno=os.dup(descriptor)) as each:
                        found += each.family != socket.AF_UNIX
        return found

    client.put(PREFIX + "k", "")
    assert count() > 0
    in_child(lambda: sys.exit(count()))


def add_one(key: str) -> None:
    with client.lock(key):
        increment(key)


def process_pool(method: str) -> None:
    add_one(PREFIX + "count")
    with client.lock(PREFIX + "parent") as lock, multiprocessing.get_context(method).Pool(2) as pool:
        pool.map(add_one, [PREFIX + "count"] * 6, chunksize=1)
        pool.close()
        pool.join()
        assert lock.owned() and client.get(PREFIX + "count").value == b"7"


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
