"""A call that is passed on to a node which names another as leader goes there at once."""

from __future__ import annotations

from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Call, Reply
from ostraka_server.gateway.forwarder import HINTS_AT_ONCE
from tests.client.fake_cluster import Behaviour, failing
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.gateway.test_forwarder import Onward
from tests.shard.asking import get, put


def naming(node: str) -> Behaviour:
    """Another leads."""
    error = to_wire(Status.UNAVAILABLE, "", reason=pb.NOT_LEADER, surely_not_done=True)
    error.detail.leader_node = node
    return lambda call: Reply(error=error)


def asked(onward: Onward) -> dict[str, list[Call]]:
    return {node.name: node.calls for node in onward.cluster.nodes}


@virtual_time
async def test_the_leader_that_is_named_answers(clock: VirtualClock) -> None:
    onward = Onward(clock)
    onward.cluster.named("n1").behaviour = naming("n3")
    write, read = onward.forward(put()), onward.forward(get())
    await turns(30)
    assert write.reply.HasField("put") and read.reply.HasField("get")
    assert {name: len(calls) for name, calls in asked(onward).items()} == {"n1": 2, "n2": 0, "n3": 2}
    assert all(call.forwarded for call in asked(onward)["n3"])
    assert not onward.retried and clock.now() == 0.0
    await onward.forwarder.close()


@virtual_time
async def test_nodes_that_name_each_other_are_left_to_settle_that(clock: VirtualClock) -> None:
    onward = Onward(clock)
    onward.cluster.named("n1").behaviour, onward.cluster.named("n2").behaviour = naming("n2"), naming("n1")
    call = onward.forward(put())
    await turns(50)
    assert sum(map(len, asked(onward).values())) == HINTS_AT_ONCE
    assert onward.retried == [call]
    await onward.forwarder.close()


@virtual_time
async def test_a_leader_that_is_no_member_is_not_looked_for(clock: VirtualClock) -> None:
    onward = Onward(clock)
    onward.cluster.named("n1").behaviour = naming("n9")
    call = onward.forward(put())
    await turns(30)
    assert onward.retried == [call]
    await onward.forwarder.close()


@virtual_time
async def test_what_the_named_leader_refuses_is_its_answer(clock: VirtualClock) -> None:
    onward = Onward(clock)
    onward.cluster.named("n1").behaviour = naming("n2")
    onward.cluster.named("n2").behaviour = failing(Status.INVALID_ARGUMENT, pb.INVALID)
    call = onward.forward(put())
    await turns(30)
    assert call.error.detail.reason == pb.INVALID
    await onward.forwarder.close()


@virtual_time
async def test_a_write_that_is_in_doubt_at_the_named_leader_is_not_sent_again(clock: VirtualClock) -> None:
    onward = Onward(clock)
    onward.cluster.named("n1").behaviour = naming("n2")
    onward.cluster.named("n2").behaviour = failing(Status.UNAVAILABLE, pb.NO_LEADER, surely_not_done=False)
    write = onward.forward(put())
    await turns(30)
    assert not write.error.detail.surely_not_done
    assert not onward.retried
    await onward.forwarder.close()
