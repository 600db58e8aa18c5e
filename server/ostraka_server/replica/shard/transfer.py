"""Transfers leadership to another replica, so that no request has to wait for an election timeout."""

import asyncio
from enum import Enum

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.shard.group import Group
from ostraka_server.rules.paxos import PaxosConfig
from ostraka_server.rules.paxos.leadership import Leadership


class TransferFailure(Enum):
    """Why the target of a transfer does not lead. The values are explanations for operators."""

    BUSY = "the leader has just been elected, or another transfer is in progress"
    """The leadership transfer did not start."""

    NOT_CAUGHT_UP = "the node did not catch up with the leader in time; check that it is running and reachable"
    """The transfer was abandoned before the target was asked to take over."""

    BEHIND = "the node is still catching up, and the shard would pause until then; retry when `ostraka health` passes"
    """The leadership transfer did not start."""

    STOPPING = "the node is stopping; choose another one"
    """The target was not asked to take over."""

    UNCONFIRMED = "the node has not taken over in time, but it still may; see `ostraka shards`"
    """The target of the leadership transfer was asked to take over, or may still be asked."""


async def transfer(group: Group, target: ReplicaId, clock: Clock, deadline: float) -> TransferFailure | None:
    """Transfer leadership to `target`. Return None once this replica knows `target` as the leader."""
    replica = group.replica
    if replica.leader == target:
        return None

    leadership = replica.leadership
    if leadership is not None and not await _until_current(leadership, target, replica.config, clock, deadline):
        return TransferFailure.BEHIND
    if _is_stopping(group, target):
        return TransferFailure.STOPPING
    if leadership is None or leadership is not replica.leadership or not group.transfer(target):
        return TransferFailure.BUSY

    attempt = leadership.transfer
    assert attempt is not None, "a leadership transfer that has just started must be in progress"
    abandoned_by = attempt.deadline + 2 * replica.config.heartbeat_s  # The leader checks it with each heartbeat.
    if await _until_leader(group, target, clock, min(deadline, abandoned_by)):
        return None

    if _is_stopping(group, target):
        attempt.deadline = clock.now()  # Writes resume with the next heartbeat.

    def may_succeed() -> bool:
        return attempt.asked or (replica.leadership is leadership and leadership.transfer is attempt)

    if may_succeed() and await _until_leader(group, target, clock, deadline):
        return None
    return TransferFailure.UNCONFIRMED if may_succeed() else TransferFailure.NOT_CAUGHT_UP


def _is_stopping(group: Group, target: ReplicaId) -> bool:
    """Return whether a voter's node is stopping, which is the only reason for `successors` to leave it out."""
    return target in group.replica.others and target not in group.successors()


async def _until_current(
    leadership: Leadership, target: ReplicaId, config: PaxosConfig, clock: Clock, deadline: float
) -> bool:
    """Give a target that is behind an election timeout to catch up, while writes continue. Return whether it has."""
    deadline = min(deadline, clock.now() + config.election_timeout_s)
    while leadership.is_behind(target):
        if clock.now() >= deadline:
            return False
        await clock.sleep(config.election_step_s)
    return True


async def _until_leader(group: Group, target: ReplicaId, clock: Clock, deadline: float) -> bool:
    """Wait until this replica knows `target` as the leader. Return False at the deadline, or if it is stopping."""
    changed = asyncio.Event()
    group.listeners.append(changed.set)
    try:
        while group.replica.leader != target or group.has_changed:  # The routing table must know the leader too.
            changed.clear()
            if clock.now() >= deadline or _is_stopping(group, target):
                return False
            await within(clock, min(deadline, clock.now() + group.replica.config.heartbeat_s), changed.wait())
        return True
    finally:
        if not group.is_closed:  # Closing a group removes all of its listeners.
            group.listeners.remove(changed.set)


def _readiest_successors(group: Group, clock: Clock) -> list[ReplicaId]:
    """Return the successors, with those that can take over soonest first. There are none unless this replica leads."""
    leadership = group.replica.leadership
    if leadership is None:
        return []

    def rank(target: ReplicaId) -> tuple[bool, bool]:
        is_unreachable = not leadership.reaches(target, clock.now())
        return is_unreachable, leadership.is_behind(target)

    return sorted(group.successors(), key=rank)


async def hand_over(group: Group, clock: Clock) -> None:
    """Try to transfer leadership to each successor, until this replica no longer leads. Current ones come first."""
    while targets := _readiest_successors(group, clock):
        for target in targets:
            await transfer(group, target, clock, clock.now() + 2 * group.replica.config.election_timeout_s)
            if not group.leads or not group.successors():
                return
        await clock.sleep(group.replica.config.heartbeat_s)
