"""The rows that a transaction's ranges return count towards its limit, and long rows count as several."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.rules.machine.txn import evaluation
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import put


@pytest.mark.parametrize(("rows", "size", "is_rejected"), [(2, 1, False), (20, 1, True), (2, 200_000, True)])
@virtual_time
async def test_ranges_may_read_only_a_limited_number_of_rows(clock, monkeypatch, rows, size, is_rejected):
    monkeypatch.setattr(evaluation, "TXN_ROWS_MAX", 10)
    node = SteppedNode(clock)
    for number in range(rows):
        await node.call(put(b"k%d" % number, bytes(size)))

    operations = [{"put": {"key": b"a"}}, {"range": {"key": b"k", "range_end": b"l"}}]
    assert (await node.call(Command(txn={"then": operations}))).HasField("error") == is_rejected
