"""Leader transfers succeed, are rejected, or time out."""

import asyncio

import pytest

from ostraka._util.waiting import within
from ostraka_server.base.values import Ballot
from ostraka_server.replica.shard.transfer import TransferFailure, hand_over, transfer
from ostraka_server.rules.paxos.leadership import Leadership
from ostraka_server.rules.paxos.messages import Heartbeat, HeartbeatAck, TakeOver
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.script import Script, new_group


def leading() -> Script:
    script = Script()
    script.lead()
    return script


@virtual_time
async def test_transfer_completes_when_the_target_is_seen_as_the_leader(clock: VirtualClock) -> None:
    script = leading()
    await clock.sleep(script.now)
    moving = asyncio.create_task(transfer(script.group, 2, clock, 10.0))
    await turns()
    script.turn()
    nonce = max(message.nonce for message in script.sent if isinstance(message, Heartbeat))
    script.hear(2, HeartbeatAck(script.ballot, nonce, script.group.replica.decided_through))
    script.turn()
    assert TakeOver(script.ballot) in script.sent
    assert not moving.done()
    script.hear(2, Heartbeat(Ballot(1, script.ballot.round + 1, 2), 1, 0))
    script.turn()
    assert await moving is None
    assert script.group.listeners == []


@virtual_time
async def test_transfer_to_the_current_leader_is_a_no_op(clock: VirtualClock) -> None:
    script = Script()
    script.hear(2, Heartbeat(Ballot(1, 1, 2), 1, 0))
    script.turn()
    assert await transfer(script.group, 2, clock, 10.0) is None


@virtual_time
async def test_leader_that_does_not_serve_yet_reports_busy(clock: VirtualClock) -> None:
    script = Script()
    script.elect()
    assert await transfer(script.group, 2, clock, 10.0) is TransferFailure.BUSY
    assert script.group.listeners == []


@virtual_time
async def test_transfer_to_a_silent_target_times_out_at_the_deadline(clock: VirtualClock) -> None:
    script = leading()
    failure = await transfer(script.group, 3, clock, 2.0)
    assert failure is TransferFailure.UNCONFIRMED, "the replica was not stepped, so its attempt is still in progress"
    assert clock.now() == 2.0
    assert script.group.leads


@virtual_time
async def test_transfer_fails_if_the_replica_is_deleted_meanwhile(clock: VirtualClock) -> None:
    script = leading()
    moving = asyncio.create_task(transfer(script.group, 3, clock, 2.0))
    await turns()
    script.group.close()
    assert await moving is not None


@virtual_time
async def test_handing_over_tries_the_others_in_turn(clock: VirtualClock) -> None:
    script = leading()
    tried: list[int] = []

    def wake() -> None:
        lead = script.group.replica.leadership
        assert lead is not None and lead.transfer is not None
        tried.append(lead.transfer.target)
        clock.call_at(clock.now() + 0.01, lambda: time_out(lead))

    def time_out(lead: Leadership) -> None:
        lead.transfer = None
        if tried == [2, 3, 2]:
            script.host.on_wake = lambda: None
            script.deposed()

    script.host.on_wake = wake
    await hand_over(script.group, clock)
    assert tried == [2, 3, 2]
    assert not script.group.leads


@virtual_time
async def test_hand_over_is_a_no_op_for_a_follower_or_a_sole_replica(clock: VirtualClock) -> None:
    await hand_over(Script().group, clock)
    alone = Script(new_group(members=1))
    alone.now = alone.group.stepper.deadline
    for _ in range(4):
        alone.turn()
    assert alone.group.leads
    await hand_over(alone.group, clock)
    assert clock.now() == 0.0


@virtual_time
async def test_within_completes_timely_work_and_raises_its_error(clock: VirtualClock) -> None:
    async def fail() -> None:
        raise KeyError("why")

    assert await within(clock, 1.0, clock.sleep(0.5))
    with pytest.raises(KeyError, match="why"):
        await within(clock, 1.0, fail())


@virtual_time
async def test_work_that_takes_too_long_is_cancelled(clock: VirtualClock) -> None:
    ended: list[float] = []

    async def work() -> None:
        try:
            await clock.sleep(5.0)
        finally:
            ended.append(clock.now())

    assert not await within(clock, 1.0, work())
    assert ended == [1.0]


@virtual_time
async def test_cancelling_within_also_cancels_the_work(clock: VirtualClock) -> None:
    ended: list[float] = []

    async def work() -> None:
        try:
            await clock.sleep(5.0)
        finally:
            ended.append(clock.now())

    waiting = asyncio.create_task(within(clock, 9.0, work()))
    await turns()
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    await turns()
    assert ended == [0.0]
