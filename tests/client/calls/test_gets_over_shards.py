"""Gets of several shards share a command, unless one shard would keep the others waiting."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import patch

import pytest

from ostraka._calls.batcher import APART_S
from ostraka._codec import by_key
from ostraka.errors import InvalidRequest, ServerFault
from ostraka.v1.kv_pb2 import RangeResponse
from ostraka_server.coordination.merges import SLOW_SHARD_S as PATIENCE_S
from ostraka_server.machine.txn.claims import of_key
from tests.client.fake_cluster import client_of
from tests.client.lone_cluster import LoneCluster
from tests.client.virtual_time import virtual_time

KEYS = "z", "a", "m", "z", "t", "l"


@asynccontextmanager
async def three_shards(clock):
    cluster = LoneCluster(clock)
    cluster.node.split(b"m", b"t")
    async with client_of(cluster, clock) as client:
        for key in KEYS:
            await client.put(key, key)
        await clock.sleep(1.0)
        yield cluster, client


async def commands_of_gets(cluster, client):
    """How many it takes to get all keys, and one that is absent."""
    gateway = cluster.node.gateway
    with patch.object(gateway, "submit", wraps=gateway.submit) as submit:
        found = await asyncio.gather(*map(client.get, (*KEYS, "none")))
    assert [kv and kv.value.decode() for kv in found] == [*KEYS, None]
    return submit.call_count


@virtual_time
async def test_they_are_one_command_whose_answer_fits_the_layout(clock):
    async with three_shards(clock) as (cluster, client):
        asked = cluster.layouts_asked
        assert await commands_of_gets(cluster, client) == 1
        await clock.sleep(1.0)
        assert cluster.layouts_asked == asked
        cluster.node.split(b"b")
        assert await commands_of_gets(cluster, client) == 1, "also over a split that is not known"


OBSTACLES = {
    "absent": lambda groups: groups.pop(2),
    "silent": lambda groups: setattr(groups[2], "submit", lambda call: None),
    "claimed": lambda groups: groups[2].machine.staging.claims.add(b"somebody", [of_key(b"m", writes=True)]),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_shard_that_cannot_answer_holds_the_others_up_once_at_most(obstacle):
    @virtual_time
    async def check(clock):
        async with three_shards(clock) as (cluster, client):
            OBSTACLES[obstacle](cluster.node.groups)
            began, stuck = clock.now(), []
            for _ in range(10):
                stuck.append(asyncio.create_task(client.get("m")))
                assert all(await asyncio.gather(client.get("a"), client.get("z")))
                await clock.sleep(PATIENCE_S)
            assert clock.now() - began < 12 * PATIENCE_S
            assert all(each.cancel() for each in stuck)

    check()


@virtual_time
async def test_values_without_room_together_are_asked_for_by_shards_and_counted_once(clock):
    async with three_shards(clock) as (cluster, client):
        keys, value = [f"{shard}{number}" for shard in "amz" for number in range(2)], bytes(900_000)
        for key in keys:
            await client.put(key, value)
        assert all(kv.value == value for kv in await asyncio.gather(*map(client.get, keys)))
        counted = cluster.node.gateway.tally.operations
        assert {code: calls for (kind, code), calls in counted.items() if kind == "get"} == {0: len(keys)}
        assert await commands_of_gets(cluster, client) == 3
        await clock.sleep(APART_S)
        assert await commands_of_gets(cluster, client) == 1


@virtual_time
async def test_what_is_wrong_with_one_key_is_told_of_that_one(clock):
    async with three_shards(clock) as (_, client):
        *found, wrong = await asyncio.gather(*map(client.get, ("a", "z", "")), return_exceptions=True)
        assert [kv.value for kv in found] == [b"a", b"z"] and isinstance(wrong, InvalidRequest)


@virtual_time
async def test_shards_that_are_all_as_slow_are_asked_once(clock):
    async with three_shards(clock) as (cluster, client):
        for group in cluster.node.groups.values():
            group.submit = partial(
                lambda submit, call: clock.call_at(clock.now() + 0.3, lambda: submit(call)), group.submit
            )
        assert await commands_of_gets(cluster, client) == 1


@virtual_time
async def test_each_get_of_a_batch_finds_what_it_finds_alone(clock):
    async with three_shards(clock) as (_, client):
        await client.put("m", "")
        alone = [await client.get(key) for key in (*KEYS, "none")]
        assert await asyncio.gather(*map(client.get, (*KEYS, "none"))) == alone
        assert await asyncio.gather(client.get("no"), client.get("none")) == [None, None]


def test_columns_that_differ_in_length_are_not_taken_for_absent_keys():
    with pytest.raises(ServerFault, match="differ in length"):
        by_key(RangeResponse(columns={"keys": [b"k"]}))
