"""An operation without an effect does not hide the revision of a key that a staged part reads."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import put

WITHOUT_EFFECT = {
    "delete": {"delete": {"key": b"y"}},
    "check of a counter": {"increment": {"key": b"y", "by": 1, "max": 5, "check_only": True}},
}


@pytest.mark.parametrize("name", WITHOUT_EFFECT)
@virtual_time
async def test_a_read_reports_the_revisions_of_an_unchanged_key(clock, name):
    node = SteppedNode(clock)
    node.split(b"m")
    revision = (await node.call(put(b"z"))).put.header.revision
    operations = [{"put": {"key": b"a"}}, WITHOUT_EFFECT[name], {"get": {"key": b"z"}}]
    row = (await node.call(Command(txn={"then": operations}))).txn.responses[-1].get.kv
    assert (row.create_revision, row.mod_revision) == (revision, revision)
