"""A load keeps its window of records full but bounded, and stores all of them however far away the cluster is."""

from contextlib import closing

import pytest

from ostraka._protocol import pacing
from ostraka_cli.common.formats.reader import Record
from ostraka_cli.transfer.load_ledger import Ledger
from ostraka_cli.transfer.load_writer import CALLERS, PENDING_BYTES_MAX, WriteOptions, Writer
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards


async def one_page(count, size):
    yield [Record(number, b"%04d" % number, bytes(size - 4), 0) for number in range(count)]


@virtual_time
async def test_large_records_are_sent_as_many_at_a_time_as_fit_into_the_limit(clock):
    async def store_in_one_second(batch):
        await clock.sleep(1)

    with closing(Ledger()) as ledger:
        async with over_shards(clock) as client:
            writer = Writer(client, WriteOptions(), ledger, clock, lambda size: None)
            writer.store.store_batch = store_in_one_second
            began = clock.now()
            await writer.write_all(one_page(12, PENDING_BYTES_MAX // 4))
            assert clock.now() - began == pytest.approx(3)


@virtual_time
async def test_a_distant_cluster_gets_the_records_that_follow_the_measurement(clock, monkeypatch):
    monkeypatch.setattr(pacing, "NEARBY_S", 0)
    with closing(Ledger()) as ledger:
        async with over_shards(clock) as client:
            await Writer(client, WriteOptions(), ledger, clock, lambda size: None).write_all(one_page(CALLERS + 5, 8))
            assert await client.count(prefix="") == CALLERS + 5
