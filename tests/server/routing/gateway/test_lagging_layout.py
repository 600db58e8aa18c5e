"""A node that lags behind a split returns an error that may be retried, instead of a final one."""

from dataclasses import replace

import pytest

from ostraka.v1.common_pb2 import WRONG_SHARD
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


def test_a_read_from_before_a_split_is_retried_while_the_revision_of_the_split_is_unknown():
    async def scenario(cluster):
        client, host, replies = cluster.client(), cluster.must_lead, []
        revision = (await client.put("a", "value")).revision
        shard = (await client.split("m")).shard
        table = host.up.replicas.local.table
        table.layout = replace(table.layout, shards=tuple(replace(each, revision=0) for each in table.layout.shards))
        assert table.layout.shards[-1].shard == shard
        command = Command(range={"key": b"a", "range_end": b"z", "revision": revision})
        host.process.call(host.up.gateway.submit, command.SerializeToString(), 1000, replies.append)
        await cluster.until(lambda: bool(replies), 1)
        assert replies[0].error.detail.reason == WRONG_SHARD

    run(scenario, size=1)
