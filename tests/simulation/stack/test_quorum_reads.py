"""Gets of several shards on whole nodes: one question serves them all, and hides no write."""

from unittest.mock import patch

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.shard.reads.quorum_reads import PATIENCE_S, AskHighest, QuorumReads
from ostraka_server.shard.reads.read_index import AskReadPoint
from tests.simulation.stack.cluster import run
from tests.simulation.stack.test_reads import Asking

pytestmark = pytest.mark.simulation

KEYS = b"a", b"g", b"m", b"s", b"w", b"z"
GETS = Command(gets={"keys": KEYS, "any_shards": True})


async def at_rest(cluster):
    """Each key has a shard of its own, and every node leads some."""
    client = cluster.client()
    for key in KEYS[1:]:
        await client.split(key)
    for key in KEYS:
        await client.put(key, "old")
    numbers = cluster.group_numbers[1:]
    await cluster.until(lambda: len({cluster.groups(n)[0].leader_node for n in numbers}) == len(cluster.nodes), 60.0)
    await cluster.sleep(5.0)
    return client


async def values(cluster, node):
    return [kv.value for kv in (await Asking(cluster, node)(GETS)).range.kvs]


@pytest.mark.parametrize("size", [3, 5])
def test_shards_at_rest_cost_one_question_to_a_quorum(size):
    async def scenario(cluster):
        await at_rest(cluster)
        for node in cluster.nodes:
            tell = patch.object(node.up.replicas.driver, "_post_to", wraps=node.up.replicas.driver._post_to)
            with tell as posted:
                assert await values(cluster, node) == [b"old"] * len(KEYS)
            sent = [type(call.args[-1]) for call in posted.call_args_list]
            assert sent.count(AskHighest) == size // 2 and AskReadPoint not in sent

    run(scenario, size=size)


@pytest.mark.parametrize("size", [3, 5])
def test_every_node_sees_a_write_that_was_just_acknowledged(size):
    """Though only the leader knows that it is decided, and a spare follower may not even have got it."""

    async def scenario(cluster):
        client = await at_rest(cluster)
        for key in KEYS:
            for node in cluster.nodes:
                for _ in range(2):
                    await cluster.sleep(1.5)
                    await client.put(key, "before")
                    await cluster.sleep(0.5)
                    await client.put(key, node.name)
                    found = {kv.key: kv.value for kv in (await Asking(cluster, node)(GETS)).range.kvs}
                    assert found[key] == node.name.encode()

    run(scenario, size=size)


def test_nodes_that_do_not_know_the_question_cost_a_little_time_now_and_then():
    async def scenario(cluster):
        await at_rest(cluster)
        with patch.object(QuorumReads, "_answer"):
            began = cluster.now
            for _ in range(20):
                assert await values(cluster, cluster.nodes[0]) == [b"old"] * len(KEYS)
            assert cluster.now - began < 0.7

    run(scenario)


def test_a_call_whose_time_is_up_while_the_question_is_unanswered_ends_with_it():
    async def scenario(cluster):
        await at_rest(cluster)
        cluster.cut_off(cluster.nodes[:1], 3.0)
        began = cluster.now
        assert (await Asking(cluster, cluster.nodes[0])(GETS, timeout_ms=10)).HasField("error")
        assert cluster.now - began < 1.5 * PATIENCE_S

    run(scenario)
