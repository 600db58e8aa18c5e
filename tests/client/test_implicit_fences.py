"""Which writes the block of a lock fences: each way to write, by each kind of writer, after each end of a block."""

import asyncio
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from unittest.mock import patch

import pytest

from ostraka import Client, Fenced, LockError, LockNotOwnedError, OutcomeUnknown
from ostraka._aio.locks import blocks
from ostraka._core.calls.writer import Writer
from ostraka._util.clock import BootClock, next_turn
from ostraka.txn import Increment
from tests.client.both_clients import done, each_client, entered, without_loop
from tests.client.shared_node import TOKEN, Node, run_with_two
from tests.client.writes import QUEUE_WRITES, WRITES, snapshot, take_away
from tests.garbage import collect_garbage
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport


async def rejected_writes(client):
    """Try every write, check that it has an effect unless it raises Fenced, and return those that do."""
    rejected = set()
    for name, write in WRITES.items():
        # These calls use the same client, but must not be the ones that let it learn its cluster.
        is_first = name == next(iter(WRITES))
        before = None if is_first else await reset(client)
        try:
            await done(write(client))
        except Fenced:
            rejected.add(name)
        assert is_first or (await snapshot(client) == before) == (name in rejected), name
    return rejected


async def reset(client):
    await done(client.put("x", "1", fence=False))
    return await snapshot(client)


def is_fenced(command):
    """Return whether a command has a fence, which is a compare of its lock in a batch of transactions."""
    return "fences {" in str(command) or "held:" in str(command)


def stranger(work):
    """Start a task that has nothing to do with any block."""
    return asyncio.create_task(work, context=Context())


async def on_thread(work, *arguments):
    """Run a coroutine function that makes only blocking calls on another thread."""
    return await asyncio.to_thread(without_loop, work(*arguments))


# -- the table

# A writer is called inside the block. It returns a function that makes the writes, after the block has met its fate.


async def own_code(client, second):
    return lambda: rejected_writes(client)


async def own_code_with_another_client(client, second):
    return lambda: rejected_writes(second)


def started_in_block(work, *, has_begun=True):
    async def writer(client, second):
        may_write = asyncio.Event()

        async def wait_and_work():
            await may_write.wait()
            return await work(client, second)

        task = asyncio.create_task(wait_and_work())
        if has_begun:
            await next_turn()

        async def write():
            may_write.set()
            result = await task
            return await result if isinstance(result, asyncio.Task) else result

        return write

    return writer


async def start_task_and_end(client, second):
    return asyncio.create_task(rejected_writes(client))


async def thread_with_the_context(client, second):
    context = copy_context()

    def write():  # A call that the block itself submits to a pool would count as its task.
        submit = asyncio.get_running_loop().run_in_executor
        return Context().run(submit, None, context.run, without_loop, rejected_writes(client))

    return write


def submitted_in_block(*, has_begun):
    async def writer(client, second):
        loop = asyncio.get_running_loop()
        is_waiting, may_write = asyncio.Event(), threading.Event()

        def wait():
            loop.call_soon_threadsafe(is_waiting.set)
            may_write.wait()

        def work():
            if has_begun:
                wait()
            return without_loop(rejected_writes(client))

        pool = ThreadPoolExecutor(1)
        if not has_begun:
            pool.submit(wait)
        result = loop.run_in_executor(pool, work)
        pool.shutdown(wait=False)
        await is_waiting.wait()

        def write():
            may_write.set()
            return result

        return write

    return writer


async def unrelated_task(client, second):
    return lambda: stranger(rejected_writes(client))


async def unrelated_thread(client, second):
    return lambda: stranger(asyncio.to_thread(without_loop, rejected_writes(second)))


async def lose_unnoticed(client, lock):
    await take_away(client, lock)


async def lose(client, lock):
    await take_away(client, lock)
    with pytest.raises(LockNotOwnedError):
        await done(getattr(lock, "lock", lock).extend(1))


async def release(client, lock):
    await done(getattr(lock, "lock", lock).release())


STAYS_OPEN = "stays open"
FATES = {
    "held": (None, STAYS_OPEN),
    "released early": (release, STAYS_OPEN),
    "lost unnoticed": (lose_unnoticed, STAYS_OPEN),
    "lost": (lose, STAYS_OPEN),
    "normal end": (None, None),
    "exception": (None, KeyError),
    "timeout": (None, TimeoutError),
    "cancellation": (None, asyncio.CancelledError),
    "end after a loss": (lose_unnoticed, None),
    "exception after a loss": (lose_unnoticed, KeyError),
}
"""What happens to the lock inside the block, and the exception with which the block then ends."""

LOST_AND_OPEN = {"lost unnoticed", "lost"}
LOST = LOST_AND_OPEN | {"end after a loss", "exception after a loss"}
INTERRUPTED = {"timeout", "cancellation"}
ABNORMAL = LOST | INTERRUPTED | {"exception"}

WRITERS = {
    "own code": (own_code, "lock door", LOST_AND_OPEN),
    "own code with another client": (own_code_with_another_client, "lock door", LOST_AND_OPEN),
    "task": (started_in_block(lambda client, _: rejected_writes(client)), "lock door", ABNORMAL),
    "task of a leader": (started_in_block(lambda _, second: rejected_writes(second)), "election door", ABNORMAL),
    "task of an ended task": (started_in_block(start_task_and_end), "lock door", ABNORMAL),
    "task that has not begun": (started_in_block(start_task_and_end, has_begun=False), "lock door", LOST),
    "thread of a task": (
        started_in_block(lambda client, _: asyncio.to_thread(without_loop, rejected_writes(client))),
        "lock door",
        ABNORMAL,
    ),
    "running call in a thread pool": (submitted_in_block(has_begun=True), "lock door", ABNORMAL),
    "queued call in a thread pool": (submitted_in_block(has_begun=False), "election door", LOST),
    "thread with the context": (thread_with_the_context, "lock door", LOST | INTERRUPTED),
    "unrelated task, under the name": (unrelated_task, "lock x", LOST_AND_OPEN),
    "unrelated thread, under the name": (unrelated_thread, "lock x/", LOST_AND_OPEN),
    "unrelated task, under another name": (unrelated_task, "lock door", set()),
    "unrelated task, under an election's name": (unrelated_task, "election x", set()),
}
"""Each writer, with the kind and the name of the lock, and the fates after which its writes are rejected."""

TABLE = [
    (kind, writer, fate)
    for kind in ("asyncio", "asyncio across shards", "blocking")
    for writer in WRITERS
    for fate, (_, ending) in FATES.items()
    if kind == "blocking" or "thread" not in writer
    if kind != "asyncio across shards" or ending is STAYS_OPEN  # After its end, a block sends no fence.
]


@pytest.mark.scaled
@pytest.mark.parametrize(("kind", "writer", "fate"), TABLE)
def test_each_write_of_each_writer_after_each_fate_of_a_block(kind, writer, fate):
    start, lock_spec, rejecting_fates = WRITERS[writer]
    event, ending = FATES[fate]
    method, name = lock_spec.split()

    async def scenario(client, second):
        with suppress(LockError, KeyError, TimeoutError, asyncio.CancelledError):
            async with entered(getattr(client, method)(name, timeout=600)) as lock:
                if event is not None and writer == "task that has not begun":  # The event would let that task begin.
                    await event(client, lock)
                write = await start(client, second)
                if event is not None and writer != "task that has not begun":
                    await event(client, lock)

                if ending is STAYS_OPEN:
                    rejected = await write()
                elif ending is not None:
                    raise ending
        if ending is not STAYS_OPEN:
            rejected = await write()

        expected = set(WRITES) - (QUEUE_WRITES if "under" in writer else set())
        assert rejected == (expected if fate in rejecting_fates else set())

    run_with_two(kind, scenario)


@each_client
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_generator_is_fenced_in_whichever_context_it_continues(kind, is_lost, is_wrapped):
    results = []

    def steps(client):
        with client.lock("door", raise_on_release_error=False):
            yield
            results.append(without_loop(rejected_writes(client)))

    async def awaited_steps(client):
        async with client.lock("door", raise_on_release_error=False):
            yield
            results.append(await rejected_writes(client))

    async def scenario(client, second):
        if is_wrapped and kind == "blocking":  # FastAPI runs a dependency like this.
            manager = contextmanager(steps)(client)
            first, last = manager.__enter__, partial(manager.__exit__, None, None, None)
        elif is_wrapped:
            manager = asynccontextmanager(awaited_steps)(client)
            first, last = manager.__aenter__, partial(manager.__aexit__, None, None, None)
        elif kind == "blocking":
            first = last = partial(next, steps(client), None)
        else:
            first = last = partial(anext, awaited_steps(client), None)

        async def run(step):
            await done(step())

        await stranger(run(first))
        if is_lost:
            await done(second.lock("door").release_by_force())
        assert await done(client.put("beside the idle generator", ""))
        await stranger(run(last))

    run_with_two(kind, scenario)
    assert results == [set(WRITES) if is_lost else set()]


@pytest.mark.parametrize(
    ("key", "end", "is_rejected"),
    [
        ("orders/1", None, True),
        ("orders/1/state", None, True),
        ("orders/17", None, False),
        ("orders", None, False),
        ("orders/1/a", "orders/1/b", True),
        ("orders/", "orders0", True),
        ("orders/1.", "orders/2", True),
        ("orders/0", "orders/1", False),
        ("orders/1.", "orders/1/", False),
        ("orders/10", "orders/2", False),
        ("orders/0", "orders/1.", True),
        ("orders/0", "\0", True),
        ("orders/1.", "\0", True),
        ("orders/10", "\0", False),
    ],
)
@virtual_time
async def test_the_keys_under_a_name(clock, key, end, is_rejected):
    async with Node(clock).client() as client, client.lock("orders/1", raise_on_release_error=False) as lock:
        await lose(client, lock)
        with pytest.raises(Fenced, match="keys under its name") if is_rejected else nullcontext():
            await stranger(client.delete(key, end=end))


@each_client
def test_a_thread_that_has_inherited_a_lost_block_is_told_so(kind):
    async def scenario(client, second):
        async with entered(client.lock("door", raise_on_release_error=False)) as lock:
            context = copy_context()
            await take_away(client, lock)

        async def write():
            await done(client.put("x", "1"))

        with pytest.raises(Fenced, match=r"have inherited it .*contextvars\.Context\(\)"):
            await asyncio.create_task(write(), context=context)

    run_with_two(kind, scenario)


# -- locks without a block


@pytest.mark.scaled
@each_client
@pytest.mark.parametrize("event", [lose_unnoticed, lose])
def test_an_acquired_lock_guards_its_name_until_it_is_released(kind, event):
    async def scenario(client, second):
        lock = client.lock("x")
        await done(lock.acquire())
        assert await rejected_writes(client) == set()

        await event(client, lock)
        async with entered(second.lock("x")):  # Only the latest acquisition counts.
            assert await stranger(rejected_writes(client)) == set()
        assert await rejected_writes(client) == set(WRITES) - QUEUE_WRITES
        assert await done(client.put("elsewhere", ""))

        with pytest.raises(LockNotOwnedError):
            await done(lock.release())
        assert await rejected_writes(client) == set()

    run_with_two(kind, scenario)


@each_client
@pytest.mark.parametrize("case", ["no renewal", "no fence", "election", "same object", "new object", "dropped"])
def test_a_lost_lock_that_is_never_released_does_not_block_its_keys(kind, case):
    async def scenario(client, second):
        lock = client.lock("x", renew=case != "no renewal", fence=case != "no fence")
        if case == "election":
            lock = client.election("x")
        await done(lock.campaign() if case == "election" else lock.acquire())
        await lose(client, lock)

        if case.endswith("object"):
            again = lock if case == "same object" else client.lock("x")
            await done(again.acquire())
            await done(again.release())
        if case == "dropped":
            del lock
            collect_garbage()
        assert await done(client.put("x/state", ""))

    run_with_two(kind, scenario)


def test_the_lock_of_a_thread_that_has_ended_guards_nothing():
    with Client(ADDRESS, _transport=Node(BootClock())) as client:
        lock = client.lock("x")
        thread = threading.Thread(target=lock.acquire)
        thread.start()
        thread.join()
        lock.release_by_force()
        assert client.put("x/state", "")


# -- the messages


@each_client
@pytest.mark.parametrize("event", [lose_unnoticed, lose])
def test_an_error_names_its_rule_and_the_way_to_opt_out(kind, event):
    async def message_of(client, key):
        with pytest.raises(Fenced, match="fence=False") as raised:
            await done(client.put(key, ""))
        assert raised.value.lock_name == "x"
        assert "acquire it again" not in str(raised.value)
        return str(raised.value)

    async def scenario(client, second):
        async with entered(client.lock("door")), entered(client.lock("x", raise_on_release_error=False)) as lock:
            await event(client, lock)
            assert "was lost, and fences the writes of its block" in await message_of(client, "y")
            bystander = stranger(
                message_of(client, "x/y") if kind == "asyncio" else on_thread(message_of, client, "x/y")
            )
            assert "lost by another thread or task, and fences the keys under its name" in await bystander

        await done(lock.acquire())
        await event(client, lock)
        assert "was lost, and fences the keys under its name" in await message_of(client, "x/y")
        with suppress(LockNotOwnedError):
            await done(lock.release())

        with suppress(KeyError):
            async with entered(client.lock("x")):
                task = await started_in_block(lambda client, _: message_of(client, "y"))(client, second)
                raise KeyError
        message = await task()
        assert "released after an exception" in message and "lost" not in message

    run_with_two(kind, scenario)


# -- races with a release


@pytest.mark.parametrize("is_own", [True, False])
@pytest.mark.parametrize("fate", ["normal end", "exception", "end after a loss"])
@pytest.mark.parametrize("write", ["put", "increment", "put_many", "transact"])
@virtual_time
async def test_a_write_that_arrives_after_the_release(clock, write, fate, is_own):
    node = Node(clock)
    event, ending = FATES[fate]
    async with node.client() as client:
        await reset(client)
        node.holds_back = is_fenced
        with suppress(KeyError):
            async with client.lock("x", raise_on_release_error=False) as lock:
                task = asyncio.create_task(WRITES[write](client), context=None if is_own else Context())
                await node.has_held_back.wait()
                if event is not None:
                    await event(client, lock)
                if ending is not None:
                    raise ending
        node.holds_back = lambda command: False  # The members of a batch are sent again alone, to get their errors.
        node.deliver()

        is_repeated = fate == "normal end" or (fate == "exception" and not is_own)
        with nullcontext() if is_repeated else pytest.raises(Fenced):
            await task
        assert (await client.get("x")).text == ("2" if is_repeated else "1")


@virtual_time
async def test_a_rejected_write_waits_for_a_release_that_reveals_the_loss(clock):
    node = Node(clock)
    async with node.client() as client:
        node.holds_back = lambda command: command.HasField("fenced")
        async with client.lock("door", raise_on_release_error=False) as lock:
            task = asyncio.create_task(client.put("x", "1"))
            await node.has_held_back.wait()
            await take_away(client, lock)
            node.holds_back = lambda command: command.HasField("release")
            clock.call_at(clock.now() + 0.1, node.deliver)
            clock.call_at(clock.now() + 0.2, node.deliver)
        with pytest.raises(Fenced):
            await task
        assert await client.get("x") is None


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("write", ["put", "increment", "put_many", "transact"])
@virtual_time
async def test_a_task_that_begins_during_the_release_is_exempt_only_if_that_reveals_no_loss(clock, write, is_lost):
    node = Node(clock)
    async with node.client() as client:
        await reset(client)
        with suppress(KeyError):
            async with client.lock("door") as lock:
                if is_lost:
                    await take_away(client, lock)
                node.holds_back = lambda command: command.HasField("release")
                clock.call_at(clock.now() + 0.1, node.deliver)
                task = asyncio.create_task(WRITES[write](client), eager_start=False)
                raise KeyError

        with pytest.raises(Fenced, match="lost in a block that has ended") if is_lost else nullcontext():
            await task
        assert (await client.get("x")).text == ("1" if is_lost else "2")


@virtual_time
async def test_a_repeated_write_keeps_its_deadline(clock):
    node = Node(clock)
    async with node.client() as client:
        await client.put("x", "0")
        node.holds_back = lambda command: command.HasField("fenced") or command.HasField("put")
        async with client.lock("door"):
            began = clock.now()
            task = asyncio.create_task(client.put("x", "1", timeout=1))
            await clock.sleep(0.6)
        node.deliver()
        await asyncio.wait([task])
        assert isinstance(task.exception(), OutcomeUnknown)
        assert node.commands[-1].put.value == b"1"
        assert clock.now() - began < 1.5


@virtual_time
async def test_a_cancelled_write_is_not_applied_after_a_later_one_that_has_got_a_fence(clock):
    node = Node(clock)
    async with node.client() as client, node.client() as second:
        await client.put("x/a", "0")
        node.holds_back = lambda command: command.put.value == b"cancelled"
        earlier = asyncio.create_task(client.put("x/a", "cancelled"))
        await node.has_held_back.wait()
        async with second.lock("x"):
            earlier.cancel()
            await clock.sleep(0.01)
            with patch.object(Writer, "_fence_off", autospec=True, side_effect=Writer._fence_off) as fence_off:
                await stranger(client.put("x/a", "later"))
        node.deliver()
        assert fence_off.called
        assert (await client.get("x/a")).text == "later"


# -- programs that rely on getting no fence


@each_client
def test_on_lost_can_write_under_the_name_of_its_lock(kind):
    async def scenario(client, second):
        loop = asyncio.get_running_loop()
        written = loop.create_future()

        async def record(_):
            rejected = await rejected_writes(client)
            loop.call_soon_threadsafe(written.set_result, rejected)

        async with entered(client.lock("x", on_lost=record, raise_on_release_error=False)) as lock:
            await lose(client, lock)
            assert await written == set()

    run_with_two(kind, scenario)


@virtual_time
async def test_the_client_of_another_user_checks_a_fence_itself(clock):
    node = Node(clock)
    async with (
        node.client() as client,
        node.client(token=TOKEN) as audit,
        client.lock("door", raise_on_release_error=False) as lock,
    ):
        assert await rejected_writes(audit) == set()
        assert not any(map(is_fenced, node.commands))
        await lose(client, lock)
        assert await rejected_writes(audit) == set(WRITES)


@virtual_time
async def test_locks_of_one_name_in_two_clusters_each_fence_their_own(clock):
    async with (
        Node(clock).client() as client,
        Node(clock, cluster=78).client() as other,
        client.lock("x", raise_on_release_error=False) as lock,
    ):
        await take_away(client, lock)
        assert await rejected_writes(other) == set()
        async with other.lock("x"):
            assert await rejected_writes(other) == set()
            assert await rejected_writes(client) == set(WRITES)


@each_client
@pytest.mark.parametrize("how", ["block", "acquire"])
def test_the_next_holder_in_the_process_can_write_beside_a_lost_block(kind, how):
    async def scenario(client, second):
        async with entered(client.lock("x", raise_on_release_error=False)) as lock, AsyncExitStack() as stack:
            await lose(client, lock)
            if how == "block":
                await stack.enter_async_context(entered(second.lock("x")))
            else:
                await done(second.lock("x").acquire())
            assert await rejected_writes(second) == set()

    run_with_two(kind, scenario)


@virtual_time
async def test_a_write_under_more_names_than_a_request_has_fences(clock):
    async with Node(clock).client() as client, AsyncExitStack() as stack:
        names = [f"orders/{number}" for number in range(20)]
        locks = [await stack.enter_async_context(client.lock(name, raise_on_release_error=False)) for name in names]
        increments = [Increment(f"{name}/views") for name in names]
        assert await stranger(client.txn(then=increments))
        await lose(client, locks[-1])
        with pytest.raises(Fenced):
            await stranger(client.txn(then=increments))


@virtual_time
async def test_writes_under_the_names_of_busy_locks_are_applied_once(clock):
    async with Node(clock).client() as client:

        async def hold(name):
            for turn in range(30):
                with suppress(KeyError):
                    async with client.lock(name):
                        for _ in range(turn % 7):
                            await next_turn()
                        if turn % 3 == 0:
                            raise KeyError

        async def write():
            for _ in range(30):
                await client.txn(then=[Increment("a/views"), Increment("b/views")])

        await asyncio.gather(hold("a"), hold("a"), hold("b"), write(), write())
        assert [row.text for row in await client.get_many(["a/views", "b/views"])] == ["60", "60"]


@pytest.mark.parametrize("fate", ["exception", "end after a loss"])
def test_later_requests_on_a_connection_do_not_inherit_a_block_that_has_resumed_it(fate):
    event, ending = FATES[fate]

    class Connection(asyncio.Protocol):
        """Starts a task for each request, as a web server does."""

        def __init__(self, client):
            self.client = client
            self.response = asyncio.get_running_loop().create_future()

        def data_received(self, data):
            self.response.set_result(asyncio.create_task(self.client.put("visit", data)))

    async def scenario():
        ours, theirs = socket.socketpair()
        async with Node(BootClock()).client(timeout=60) as client:
            loop = asyncio.get_running_loop()
            transport, connection = await loop.connect_accepted_socket(partial(Connection, client), ours)
            with closing(transport), theirs:
                transport.pause_reading()  # A server does this when an upload has filled its buffer.
                with suppress(KeyError, LockError):
                    async with client.lock("door") as lock:
                        transport.resume_reading()
                        if event is not None:
                            await event(client, lock)
                        if ending is not None:
                            raise ending
                theirs.send(b"1")
                assert await (await connection.response)

    asyncio.run(scenario())


@virtual_time
async def test_a_failing_block_without_tasks_searches_for_none(clock):
    async with Node(clock).client() as client:
        await reset(client)
        with patch.object(asyncio, "all_tasks") as all_tasks, suppress(KeyError):
            async with client.lock("door"):
                await client.get("x")
                await client.put("x", "2")
                raise KeyError
        assert not all_tasks.called


@pytest.mark.parametrize("span", [(b"carts/", b"carts0"), (b"users/", b"\0")], ids=["prefix", "unbounded"])
@virtual_time
async def test_a_range_delete_calls_no_function_for_each_unrelated_lock(clock, span):
    def calls_of_a_search():
        events = []
        previous = sys.getprofile()
        sys.setprofile(lambda frame, event, _: events.append(event) if frame.f_globals is vars(blocks) else None)
        try:
            assert blocks.guarding([span]) == []
        finally:
            sys.setprofile(previous)
        return len(events)

    async with Node(clock).client() as client, AsyncExitStack() as stack:
        counts = set()
        for number in range(3):
            await stack.enter_async_context(client.lock(f"orders/{number}"))
            counts.add(calls_of_a_search())
        assert len(counts) == 1


def test_an_abandoned_block_is_forgotten():
    with Client(ADDRESS, _transport=Node(BootClock())) as client:

        def enter_without_exit():
            client.lock("abandoned").__enter__()
            yield

        Context().run(next, enter_without_exit())
        client.lock("abandoned").release_by_force()
        assert client.put("abandoned/key", "1")
    collect_garbage()
    assert b"abandoned" not in blocks.by_name
    assert not any(code.co_name == "enter_without_exit" for _, code in blocks.by_generator)


# -- workers


@each_client
@pytest.mark.parametrize("event", [lose_unnoticed, lose])
def test_a_worker_in_a_lost_block_returns_its_jobs_and_raises(kind, event):
    async def scenario(client, second):
        jobs = client.queue("jobs", max_deliveries=1)
        await done(jobs.put_many(["1", "2", "3"]))
        run = partial(jobs.run, lambda job: client.put("x", job.text), burst=True, stop_on_sigterm=False)
        async with entered(client.lock("door", raise_on_release_error=False)) as lock:
            await event(client, lock)
            with pytest.raises(Fenced, match="'door' was lost"):
                await done(run(concurrency=2))
        assert await done(client.get("x")) is None

        await done(run())
        assert (await done(client.get("x"))).text == "3"
        assert (await done(jobs.stats())).failed == 0

    run_with_two(kind, scenario)


@each_client
@pytest.mark.parametrize("event", [lose_unnoticed, lose])
@pytest.mark.parametrize("wrapper", [None, "cause", "group"])
def test_a_job_waits_for_a_lost_lock_that_its_handler_has_not_taken(kind, event, wrapper):
    async def scenario(client, second):
        async def handle(job):
            try:
                await done(client.put(job.text, ""))
            except Fenced as error:
                if wrapper is None:
                    raise
                raise (ExceptionGroup("steps", [error]) if wrapper == "group" else RuntimeError()) from error

        jobs = client.queue("jobs", max_deliveries=1)
        await done(jobs.put_many(["x/guarded", "free"]))

        async def run():
            handler = handle if kind == "asyncio" else lambda job: without_loop(handle(job))
            await done(jobs.run(handler, burst=True, stop_on_sigterm=False))

        async with entered(client.lock("x", raise_on_release_error=False)) as lock:
            await event(client, lock)
            await stranger(run())
        stats = await done(jobs.stats())
        assert (stats.delayed, stats.failed) == (1, 0)
        assert [row.key for row in await done(client.get_many(["x/guarded", "free"])) if row] == [b"free"]

    run_with_two(kind, scenario)


@each_client
@pytest.mark.parametrize("how", ["block", "acquire"])
def test_a_job_that_loses_its_own_lock_uses_an_attempt(kind, how):
    async def scenario(client, second):
        async def handle(job):
            lock = client.lock("x", raise_on_release_error=False)
            async with entered(lock) if how == "block" else nullcontext(await done(lock.acquire())):
                await take_away(client, lock)
                await done(client.put("x/state", ""))

        jobs = client.queue("jobs", max_deliveries=1)
        await done(jobs.put("job"))
        handler = handle if kind == "asyncio" else lambda job: without_loop(handle(job))
        await done(jobs.run(handler, burst=True, stop_on_sigterm=False))
        assert (await done(jobs.stats())).failed == 1

    run_with_two(kind, scenario)


@virtual_time
async def test_an_idle_worker_stops_after_a_loss_but_not_after_a_release_or_a_failed_job(clock):
    async with Node(clock).client() as client:
        jobs = client.queue("jobs", max_deliveries=1)
        run = partial(jobs.run, lambda job: client.put("x", str(int(job.text))), stop_on_sigterm=False)
        with pytest.raises(Fenced):  # noqa: PT012
            async with client.election("door") as election:
                await take_away(client, election)
                await run()

        async with client.lock("door"):
            worker = asyncio.create_task(run())
            await jobs.put("not a number")
            await clock.sleep(5)
        await jobs.put("1")
        await clock.sleep(5)
        jobs.stop()
        await worker
        assert ((await client.get("x")).text, (await jobs.stats()).failed) == ("1", 1)


@virtual_time
async def test_a_block_that_is_never_left_stops_guarding_its_name_when_its_client_is_closed(clock):
    async def take(lock):
        await lock.__aenter__()

    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as successor:
        async with client_of(cluster, clock) as closed:
            lock = closed.lock("door")
            await asyncio.create_task(take(lock))
        await successor.put("door/state", "open")
        assert not lock and (await successor.get("door/state")).value == b"open"
