"""An overloaded node rejects whole frames cheaply, without decoding their calls."""

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, ExchangeRequest
from ostraka_server.base.levels import HIGHEST
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import LIMITS, ScriptedNode
from tests.server.api.v1.exchange_streams import Stream, exchange_service, leading
from tests.server.replica.shard.calls import put

FULL = LIMITS.calls_in_flight_max


@virtual_time
async def test_each_call_of_a_frame_is_rejected_when_the_node_is_full(clock: VirtualClock) -> None:
    rig = leading(clock)
    full, late = Stream(rig), Stream(rig)
    await full.send(*[put()] * FULL)
    await late.send(*[put()] * 3, first_id=2**40)
    assert sorted(late.replies) == [2**40, 2**40 + 1, 2**40 + 2]
    for reply in late.replies.values():
        assert (reply.error.detail.reason, reply.error.detail.surely_not_done) == (Reason.OVERLOADED, True)
        assert "calls_in_flight_max" in reply.error.message
    assert rig.gateway.in_flight == FULL
    assert rig.gateway.tally.errors[Reason.OVERLOADED] == 3
    await full.stop()
    await late.stop()


@virtual_time
async def test_cancellations_in_a_rejected_frame_still_take_effect(clock: VirtualClock) -> None:
    rig = leading(clock)
    stream = Stream(rig)
    await stream.send(*[put()] * FULL)
    frame = ExchangeRequest(cancel=[1])
    frame.calls.add(id=FULL + 1, command=put())
    await stream.send_raw(frame.SerializeToString())
    assert stream.replies[FULL + 1].HasField("error")
    assert rig.gateway.in_flight == FULL - 1
    await stream.stop()


@virtual_time
async def test_rejections_do_not_wait_for_the_intake(clock: VirtualClock) -> None:
    async def never(*_: object) -> None:
        raise AssertionError("a rejected frame entered the intake")

    rig = leading(clock)
    service = exchange_service(rig)
    full, late = Stream(rig), Stream(rig, service)
    await full.send(*[put()] * FULL)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(service.intake, "enter", never)
        await late.send(put())
    await turns()
    assert late.replies[1].HasField("error")
    await full.stop()
    await late.stop()


RENEWAL = Command(renew={"key": b"k", "leases": [7]})


def with_leases(clock: VirtualClock) -> ScriptedNode:
    rig = leading(clock)
    assert rig.data.group.proposer.raise_level(HIGHEST)
    rig.data.accept()
    return rig


@virtual_time
async def test_a_full_node_admits_renewals_and_still_rejects_the_rest_of_their_frame(clock: VirtualClock) -> None:
    rig = with_leases(clock)
    full, late = Stream(rig), Stream(rig)
    await full.send(*[put()] * FULL)
    await late.send(put(), RENEWAL, put(RENEWAL.SerializeToString()))
    reasons = {call: reply.error.detail.reason for call, reply in late.replies.items()}
    assert reasons == {1: Reason.OVERLOADED, 3: Reason.OVERLOADED}
    assert rig.gateway.in_flight == FULL + 1
    await full.stop()
    await late.stop()


@virtual_time
async def test_renewals_have_a_limit_of_their_own_and_displace_no_other_call(clock: VirtualClock) -> None:
    rig = with_leases(clock)
    full, late = Stream(rig), Stream(rig)
    await full.send(*[RENEWAL] * FULL)
    await late.send(put(), RENEWAL)
    assert list(late.replies) == [2]
    assert "for renewals" in late.replies[2].error.message
    await full.stop()
    await late.stop()
