"""One asyncio client on successive event loops, and on several at the same time, against gRPC servers."""

import asyncio
import logging
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

import ostraka
from ostraka import aio, errors
from ostraka._core.state.visits import visiting
from ostraka._protocol.tokens import Secret
from ostraka._transport.credentials import TokenSource
from ostraka._util import process
from tests.client.blocking.threads import needs_fork, printed
from tests.client.internals import core_of, discovery_of
from tests.client.loops import running_loop
from tests.garbage import collect_garbage
from tests.rigs.transport.grpc_servers import WAIT_S, ServedCluster


@pytest.fixture
def cluster():
    cluster = ServedCluster(1)
    yield cluster
    cluster.stop()


@pytest.fixture
def client(cluster, caplog):
    client = aio.Client(cluster.nodes[0].address, timeout=WAIT_S)
    yield client
    asyncio.run(client.close())
    assert [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []


@pytest.fixture
def open_sockets():
    """A function that counts the SDK's sockets that the test has left open."""
    before = set(process._sockets)
    return lambda: sum(each.fileno() >= 0 for each in set(process._sockets) - before)


def run_without_shutdown(coroutine):
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(coroutine)
    finally:
        loop.close()


def run_on_a_new_thread(coroutine):
    """Run a coroutine as Django does for an async view."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, coroutine).result()


async def awaited(awaitable):
    return await awaitable


each_runner = pytest.mark.parametrize("run", [asyncio.run, uvloop.run, run_on_a_new_thread, run_without_shutdown])


# -- successive loops


@pytest.mark.deep
@each_runner
def test_successive_loops_share_one_session_and_leave_nothing_behind(cluster, client, open_sockets, caplog, run):
    loops = weakref.WeakSet()

    async def request(number):
        loops.add(asyncio.get_running_loop())
        await client.put("key", str(number))
        return (await client.get("key")).text

    assert [run(request(number)) for number in range(5)] == ["0", "1", "2", "3", "4"]
    assert open_sockets() == (run is run_without_shutdown)
    assert sum(each.HasField("register") for each in cluster.nodes[0].greetings) == 1

    asyncio.run(client.close())
    collect_garbage()
    assert (open_sockets(), cluster.sessions, len(loops), caplog.messages) == (0, {}, 0, [])


@pytest.mark.deep
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # asyncio warns of each loop that was never closed.
def test_a_loop_that_is_never_closed_is_collected_with_its_connections(client, open_sockets):
    for _ in range(3):
        asyncio.new_event_loop().run_until_complete(client.put("key", "value"))
    asyncio.run(client.get("key"))
    collect_garbage()
    assert open_sockets() == 0


@pytest.mark.deep
def test_a_stopped_loop_keeps_its_connection_and_its_watch(client):
    with asyncio.Runner() as first:
        watch = first.run(awaited(client.watch("key")))
        run_on_a_new_thread(client.put("key", "value"))
        collect_garbage()
        assert first.run(watch.poll(WAIT_S)).value == b"value"


def test_a_write_that_the_end_of_its_loop_cancels_cannot_follow_a_later_write(cluster, client):
    async def leave_a_write():
        await client.put("key", "first")
        cluster.hold(cluster.nodes[0], b"late")
        writing = asyncio.create_task(client.put("key", "late"))
        return await asyncio.to_thread(cluster.held.get, timeout=WAIT_S), writing

    late = asyncio.run(leave_a_write())[0].command
    asyncio.run(client.put("key", "last"))
    last = cluster.commands[-1]
    assert last.client == late.client
    assert last.answered_below > late.sequence


def test_short_loops_still_refresh_the_list_of_nodes(cluster, client):
    asyncio.run(client.put("key", "value"))
    cluster.start_node("n2")
    discovery_of(client)._overdue_at = 0

    async def shortest():
        client._core.caller.bind_loop()

    asyncio.run(shortest())
    assert client._core.caller.router.address_of("n2") == cluster.nodes[1].address


def test_a_generator_can_use_the_client_while_its_loop_shuts_down(cluster, client, open_sockets):
    async def holding():
        async with client.lock("door"):
            yield

    async def main():
        await anext(generator := holding())
        return generator

    asyncio.run(main())
    assert (cluster.locks.owners, open_sockets()) == ([], 0)


def test_a_closed_client_is_closed_on_every_later_loop(client):
    asyncio.run(client.put("key", "value"))
    asyncio.run(client.close())
    with pytest.raises(errors.ClientClosed):
        asyncio.run(client.get("key"))


@pytest.mark.deep
@each_runner
def test_objects_that_a_module_creates_work_on_each_loop(cluster, client, run):
    lock, lease, election, watch = client.lock("door"), client.lease(), client.election("chair"), client.watch("key")

    async def request():
        async with lock, lease, election:
            assert lock and election and not lease.lost

    async def follow():
        async with watch:
            await client.put("key", "value")
            return (await watch.poll(WAIT_S)).value

    run(request())
    run(request())
    assert run(follow()) == b"value"
    assert cluster.locks.owners == []


def test_a_lock_outlives_its_loop_without_renewals_and_a_later_loop_releases_it(cluster, client, caplog):
    lock = client.lock("door")
    asyncio.run(lock.acquire())
    assert (len(cluster.locks.owners), caplog.messages) == (1, [])

    asyncio.run(lock.release())
    assert cluster.locks.owners == []
    assert "no longer renewed" in caplog.text


def test_a_watch_says_how_to_continue_on_a_later_loop(client):
    watch = asyncio.run(awaited(client.watch("key")))
    with pytest.raises(RuntimeError, match=r"another event loop.*after=watch\.position"):
        asyncio.run(watch.poll())
    asyncio.run(watch.close())


@pytest.mark.deep
@each_runner
@pytest.mark.parametrize("load", [awaited, aio.Cache.sync])
def test_a_cache_is_loaded_again_by_each_loop_that_awaits_it(client, run, load):
    cache = client.cache("key")
    run(awaited(cache))

    async def request(value):
        await client.put("key", value)
        await load(cache)
        return cache.text("key"), cache.current

    assert [run(request(value)) for value in "ab"] == [("a", True), ("b", True)]
    assert (cache.current, len(cache._mirrors), len(cache._finalizers)) == (False, 1, 1)
    run(client.get("key"))  # A later loop notices that the last one was closed without a shutdown.
    assert cache.closed


async def read_key(cache):
    return cache["key"]


@each_runner
def test_reading_the_cache_of_an_ended_loop_raises(client, run):
    run(client.put("key", "value"))
    cache = run(awaited(client.cache("key")))
    for read in (lambda: cache["key"], lambda: run(read_key(cache)), lambda: run(client.close()) or cache["key"]):
        with pytest.raises(errors.ClientClosed, match="its event loop has ended"):
            read()
    assert not cache.current


def test_another_loop_cannot_read_the_cache_of_a_stopped_loop(client):
    with asyncio.Runner() as first:
        first.run(client.put("key", "value"))
        cache = first.run(awaited(client.cache("key")))
        with pytest.raises(errors.ClientClosed, match="`await` the cache on each loop"):
            asyncio.run(read_key(cache))
        assert first.run(read_key(cache)) == b"value"


@pytest.mark.parametrize("closes", ["cache", "client"])
def test_a_closed_cache_stays_readable_after_its_loop_has_ended(client, closes):
    async def load():
        await client.put("key", "value")
        cache = await client.cache("key")
        await (cache if closes == "cache" else client).close()
        return cache

    assert asyncio.run(load())["key"] == b"value"


# -- loops in several threads


@pytest.mark.deep
def test_loops_in_several_threads_use_no_more_sessions_than_there_are_threads(cluster, client, open_sockets):
    together = threading.Barrier(4, timeout=WAIT_S)

    async def request(key):
        await client.put(key, key)
        together.wait()
        return (await client.get(key)).text

    keys = [f"key {number}" for number in range(12)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda key: asyncio.run(request(key)), keys)) == keys
    assert (len(cluster.sessions), open_sockets()) == (4, 0)

    asyncio.run(client.close())
    assert cluster.sessions == {}


def test_closing_releases_the_locks_of_another_running_loop(cluster, client, open_sockets):
    with running_loop() as there:
        there(client.lock("door", thread_local=False).acquire())
        asyncio.run(client.close())
        assert (cluster.locks.owners, cluster.sessions, open_sockets()) == ([], {}, 0)
        with pytest.raises(errors.ClientClosed):
            there(client.get("key"))


def test_only_the_loop_that_renews_a_lock_or_lease_controls_it(cluster, client):
    lock, lease = client.lock("door", thread_local=False), client.lease()
    with running_loop() as there:
        there(lock.acquire())
        there(lease.grant())
        for call in (lock.release, lock.reacquire, lease.revoke, lease.renew, lease.grant):
            with pytest.raises(RuntimeError, match="is held on another event loop"):
                asyncio.run(call())

        there(lock.release())
        assert there(lease.revoke())


def test_a_thread_reads_the_cache_of_a_running_loop_after_a_later_loop_has_ended(client):
    cache = client.cache("key")
    with running_loop() as there:
        there(awaited(cache))
        asyncio.run(cache.sync())
        there(client.put("key", "value"))
        there(cache.sync())
        assert (cache.closed, cache.text("key")) == (False, "value")


def test_a_blocking_client_has_one_core_whichever_loop_its_caller_runs(cluster):
    async def request():
        client.put("key", "value")
        return core_of(client)

    with ostraka.Client(cluster.nodes[0].address) as client:
        assert asyncio.run(request()) is asyncio.run(request()) is core_of(client)


# -- the test kit and forks


def test_a_visit_gives_every_loop_another_core_until_it_ends(cluster, client, open_sockets):
    async def session():
        await client.put("key", "value")
        return cluster.commands[-1].client

    with running_loop() as there:
        before = there(session())
        with visiting(client, [cluster.nodes[0].address], TokenSource(Secret("token"))):
            assert len({before, there(session()), asyncio.run(session())}) == 3
        assert there(session()) == before
    assert open_sockets() == 0


@pytest.mark.deep
@needs_fork
def test_a_forked_process_reloads_a_cache_by_awaiting_it():
    program = """
import asyncio, os
from ostraka import aio
from tests.rigs.transport.cluster import FakeCluster
client = aio.Client("a1:1", _transport=FakeCluster(1))
cache = client.cache("key")
async def read(value):
    await client.put("key", value)
    print((await cache).text("key"), flush=True)
with asyncio.Runner() as parent:
    parent.run(read("parent"))
    if os.fork() == 0:
        asyncio.run(read("child"))
        os._exit(0)
    os.wait()
    parent.run(client.close())
"""
    assert printed(program) == ["parent", "child"]


@pytest.mark.deep
@needs_fork
def test_a_forked_process_does_not_continue_the_session_of_an_ended_loop():
    program = """
import asyncio, os
from ostraka import aio
from tests.rigs.transport.cluster import FakeCluster
cluster = FakeCluster(1)
client = aio.Client("a1:1", _transport=cluster)
async def without_a_call():
    client.lock("door")
asyncio.run(client.put("key", "parent"))
asyncio.run(without_a_call())
if os.fork() == 0:
    asyncio.run(client.put("key", "child"))
    print(len(cluster.sessions), flush=True)
    os._exit(0)
os.wait()
asyncio.run(client.close())
"""
    assert printed(program) == ["2"]
