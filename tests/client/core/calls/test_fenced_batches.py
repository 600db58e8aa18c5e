"""Concurrent fenced writes share a command, and each keeps its own result and revision."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import pytest

from ostraka import Client, Fenced, InvalidRequest, OutOfBounds
from ostraka._util.clock import BootClock
from ostraka_server.base.levels import HIGHEST, MINIMUM
from tests.client.shared_node import Node
from tests.client.writes import take_away
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import ADDRESS

KEYS = [f"n/{number}" for number in range(5)]
PLACES = {"earlier shard": "a", "same shard": "n", "later shard": "z"}
"""The name of a lock, by its place relative to `KEYS`."""


def three_shards(clock, level=HIGHEST):
    node = Node(clock, level=level)
    node.node.split(b"m", b"y")
    return node


def writes_sent(node):
    kinds = [command.WhichOneof("request") for command in node.commands]
    return [kind for kind in kinds if kind in ("fenced", "fenced_puts", "batch", "txns", "cross_shard_txns")]


@pytest.mark.parametrize(
    ("level", "place", "commands"),
    [
        *((HIGHEST, place, ["fenced", "fenced_puts"]) for place in PLACES),
        (MINIMUM, "same shard", ["txns"]),
        (MINIMUM, "later shard", ["cross_shard_txns"]),
        (MINIMUM, "earlier shard", ["fenced"] * len(KEYS)),
    ],
)
@virtual_time
async def test_each_put_has_a_revision_of_its_own(clock, level, place, commands):
    node = three_shards(clock, level)
    async with node.client() as client, client.lock(PLACES[place]):
        node.commands.clear()
        results = await asyncio.gather(*(client.put(key, "") for key in KEYS))
        assert writes_sent(node) == commands

        revisions = [row.mod_revision for row in await client.get_many(KEYS)]
        assert [result.revision for result in results] == revisions
        assert len(set(revisions)) == len(KEYS)


@virtual_time
async def test_puts_that_have_a_lock_each_share_a_command(clock):
    node = Node(clock)
    async with node.client() as client, AsyncExitStack() as blocks:
        locks = {key: await blocks.enter_async_context(client.lock(key, fence=False)) for key in KEYS}
        node.commands.clear()
        await asyncio.gather(*(client.put(key, "", fence=lock) for key, lock in locks.items()))
        assert writes_sent(node) == ["txns"]


@pytest.mark.parametrize("place", PLACES)
@virtual_time
async def test_a_put_never_takes_the_fences_of_another(clock, place):
    name = PLACES[place]
    async with (
        three_shards(clock).client() as client,
        client.lock(name, fence=False) as lock,
        client.lock(name + "-lost", fence=False, raise_on_release_error=False) as lost,
    ):
        await take_away(client, lost)
        puts = [client.put(key + suffix, "", fence=by) for key in KEYS for suffix, by in (("", lock), ("!", lost))]
        outcomes = await asyncio.gather(*puts, return_exceptions=True)
        assert [isinstance(outcome, Fenced) for outcome in outcomes] == [False, True] * len(KEYS)
        assert [row.key.decode() async for row in client.range()] == KEYS


@pytest.mark.parametrize("place", PLACES)
@virtual_time
async def test_a_cancelled_put_is_not_applied_after_a_later_delete(clock, place):
    node = three_shards(clock)
    async with node.client() as client, client.lock(PLACES[place], fence=False) as lock:
        node.holds_back = lambda command: command.HasField("fenced_puts")
        first, *others, cancelled = (asyncio.create_task(client.put(key, "", fence=lock)) for key in KEYS)
        await node.has_held_back.wait()
        cancelled.cancel()
        await asyncio.wait([cancelled])  # The delete is later only if it begins after the put has ended.
        delete = asyncio.create_task(client.delete(prefix="n/"))
        await clock.sleep(1)

        node.deliver()
        await asyncio.gather(first, *others, delete)
        assert await client.count(prefix="n/") == 0


@pytest.mark.parametrize("place", PLACES)
@virtual_time
async def test_each_write_has_its_own_outcome(clock, place):
    name = PLACES[place]
    async with (
        three_shards(clock).client() as client,
        client.lock(name, fence=False) as lock,
        client.lock(name + "-lost", fence=False, raise_on_release_error=False) as lost,
    ):
        await take_away(client, lost)
        first, stale, partly_stale, second, too_low, is_found = await asyncio.gather(
            client.increment("n/count", fence=lock),
            client.increment("n/count", fence=lost),
            client.put("n/stale", "", fence=[lock, lost]),
            client.increment("n/count", fence=lock),
            client.increment("n/count", -10, min=0, fence=lock),
            client.expire("n/missing", None, fence=lock),
            return_exceptions=True,
        )
        assert sorted([first, second]) == [1, 2] and is_found is False
        assert isinstance(stale, Fenced) and isinstance(partly_stale, Fenced) and isinstance(too_low, OutOfBounds)
        assert {row.key: row.value async for row in client.range()} == {b"n/count": b"2"}


@virtual_time
async def test_a_fence_without_a_token_is_not_taken_for_a_free_lock(clock):
    async with Node(clock).client() as client:
        await client.put("first", "")
        errors = await asyncio.gather(*(client.put(key, "", fence=("n", 0)) for key in KEYS), return_exceptions=True)
        assert {type(error) for error in errors} == {InvalidRequest}
        assert await client.count(prefix="n/") == 0


@virtual_time
async def test_a_batch_that_a_split_has_separated_from_its_lock_is_applied_once(clock):
    node = Node(clock)
    async with node.client() as client, client.lock("n"):
        await client.put("n/first", "")
        node.node.split(b"n/")
        assert await asyncio.gather(*map(client.increment, KEYS)) == [1] * len(KEYS)


@virtual_time
async def test_a_batch_that_arrives_after_a_normal_release_is_repeated_without_its_fence(clock):
    node = Node(clock)
    async with node.client() as client:
        node.holds_back = lambda command: command.HasField("txns")
        async with client.lock("n"):
            writes = asyncio.gather(*map(client.increment, KEYS))
            await node.has_held_back.wait()
        node.holds_back = lambda command: False
        node.deliver()
        assert await writes == [1] * len(KEYS)


@pytest.mark.parametrize("place", PLACES)
@virtual_time
async def test_puts_that_arrive_after_a_normal_release_are_repeated_without_their_fence(clock, place):
    node = three_shards(clock)
    async with node.client() as client:
        node.holds_back = lambda command: command.HasField("fenced_puts")
        async with client.lock(PLACES[place]):
            puts = asyncio.gather(*(client.put(key, "") for key in KEYS))
            await node.has_held_back.wait()
        node.deliver()
        revisions = [result.revision for result in await puts]
        assert [(row.version, row.mod_revision) for row in await client.get_many(KEYS)] == [(1, r) for r in revisions]


@pytest.mark.parametrize("place", PLACES)
@virtual_time
async def test_puts_that_a_split_has_separated_are_applied_once(clock, place):
    node = three_shards(clock)
    async with node.client() as client, client.lock(PLACES[place]):
        await client.put("n/first", "")
        node.node.split(KEYS[-2].encode())
        revisions = [result.revision for result in await asyncio.gather(*(client.put(key, "") for key in KEYS))]
        assert [(row.version, row.mod_revision) for row in await client.get_many(KEYS)] == [(1, r) for r in revisions]


def test_the_puts_of_threads_keep_their_revisions():
    with (
        Client(ADDRESS, timeout=60, _transport=Node(BootClock())) as client,
        client.lock("n"),
        ThreadPoolExecutor(len(KEYS)) as pool,
    ):
        results = list(pool.map(client.put, KEYS, KEYS))
        assert [result.revision for result in results] == [row.mod_revision for row in client.get_many(KEYS)]
        assert len({result.revision for result in results}) == len(KEYS)
