"""`get_many` and `put_many`: order, bounded windows, and errors after partial progress."""

import threading

import pytest

import ostraka
from ostraka._core.calls.bulk import GROUP_KEYS, WINDOW_BYTES, WINDOW_KEYS, WindowSize, item_windows
from ostraka.errors import InvalidRequest, NoLeader, OutcomeUnknown, TooLarge
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.real_node import NodeTransport, contents, over_shards


@pytest.mark.deep
@virtual_time
async def test_many_keys_of_several_shards_are_written_and_read_in_few_commands(clock):
    cluster, commands = NodeTransport(clock), []
    cluster.node.split(b"1", b"2")
    receive = cluster.receive
    cluster.receive = lambda stream, frame: (commands.extend(frame.calls), receive(stream, frame))
    keys = [str(number) for number in range(2 * WINDOW_KEYS + 1)]
    async with client_of(cluster, clock) as client:
        await client.put("0", "")  # The first write loads the list of shards.
        await client.put_many((key, key) for key in keys)
        found = await client.get_many(["missing", *reversed(keys), "7"])
        assert [kv and kv.text for kv in found] == [None, *reversed(keys), "7"]
        assert len(commands) < 50
        assert await client.get_many([]) == []


@virtual_time
async def test_the_last_value_of_a_key_wins_and_a_position_gives_a_snapshot(clock):
    async with over_shards(clock, b"m") as client:
        await client.put_many([("a", "x" * 5000), ("z", "1"), ("a", "1")])
        position = await client.position()
        await client.put_many({"a": "2", "z": "2"})
        assert [kv.text for kv in await client.get_many(["a", "z"], revision=position)] == ["1", "1"]


@pytest.mark.deep
@virtual_time
async def test_keys_of_several_shards_can_share_a_lease(clock):
    async with over_shards(clock, b"m") as client:
        async with client.lease() as lease:
            await client.put_many(dict.fromkeys("abyz", "1"), lease=lease)
            assert await client.count() == 4
        assert await client.count() == 0


@virtual_time
async def test_deletes_and_puts_with_a_lease_are_written_in_groups_within_each_shard(clock):
    async def revisions():
        return [part.revision for part in (await client.position()).wire.parts]

    keys = [*(f"a{number}" for number in range(GROUP_KEYS + 1)), "y", "z"]
    async with over_shards(clock, b"m") as client, client.lease() as lease:
        await client.put("a", "")  # The first write loads the list of shards.
        lower, upper = await revisions()

        await client.put_many(dict.fromkeys(keys, ""), lease=lease)
        assert await revisions() == [lower + 2, upper + 1]
        assert await client.delete_many([*keys, "z", "missing"]) == len(keys)
        assert await revisions() == [lower + 4, upper + 2]


def test_a_window_is_bounded_in_bytes():
    windows = item_windows(((str(number), bytes(WINDOW_BYTES // 4)) for number in range(10)), WindowSize())
    assert [len(window) for window in windows] == [4, 4, 2]


@pytest.mark.deep
@virtual_time
async def test_an_error_says_that_nothing_was_written_only_if_that_is_true(clock):
    def failing(error):
        yield from ((str(number), "v") for number in range(WINDOW_KEYS))
        raise error

    async with over_shards(clock) as client:
        with pytest.raises(TooLarge):
            await client.put_many({"k" * 5000: "v"})
        with pytest.raises(OutcomeUnknown, match=r"at least 1 of its keys; then invalid request.*repeat the call"):
            await client.put_many({"": "v", "a": "v"})
        assert await contents(client) == {b"a": b"v"}
        with pytest.raises(InvalidRequest):
            await client.get_many(["a", ""])
        with pytest.raises(OutcomeUnknown, match="at least 1,024 of its keys; then no leader"):
            await client.put_many(failing(NoLeader("the source cluster is down")))
        with pytest.raises(KeyError) as raised:
            await client.put_many(failing(KeyError()))
        assert raised.value.__notes__ == ["put_many has written at least 1,024 of its keys."]


def test_the_blocking_client_runs_the_iterable_on_the_calling_thread():
    def keys():
        for key in "ab":
            threads.add(threading.current_thread())
            assert client.ping() > 0
            yield key

    threads, cluster = set(), FakeCluster(1)
    with ostraka.Client(cluster.nodes[0].address, _transport=cluster) as client:
        client.put_many((key, key) for key in keys())
        assert [kv.value for kv in client.get_many(keys())] == [b"a", b"b"]
    assert threads == {threading.current_thread()}
