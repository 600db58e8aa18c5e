"""A query for the outcome of a transaction never enters a session, which could not be written to the store."""

from ostraka.v1.common_pb2 import INVALID
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import RecordedCall
from tests.server.rules.machine.commands import numbered, register


@virtual_time
async def test_a_query_with_a_session_is_rejected(clock):
    node = SteppedNode(clock)
    (registered,) = node.submit(register(7))
    assert registered.HasField("register")

    query = RecordedCall(numbered(Command(outcome={"attempt": {"anchor": b"a"}}), 7, 1), deadline=clock.now() + 1)
    node.gateway.begin(query)

    node.flush(1)
    assert query.reply.error.detail.reason == INVALID
