"""Stores the NOSPACE alarms that operators raise through etcd's API. Each is one key of the system group."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ostraka.clock import Clock
from ostraka.transport import Method
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import DeleteRequest, PutRequest
from ostraka_server.calls import errors
from ostraka_server.cluster import system_group
from ostraka_server.cluster.admin import Admin
from ostraka_server.disk.store import DamagedStore
from ostraka_server.shard.group import Group
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse

SET_ALARM: Final = Method("/ostraka_server.wire.Alarms/Set", SetAlarmResponse)
"""This RPC is served only on the replica connections, and by every node, because any node may lead the system group."""


def _key(member: int) -> bytes:
    """Return the key of an alarm. It is not under `settings/`, so a backup does not contain it."""
    return b"etcd/alarms/%016x" % member


async def set_alarm(
    system: Group, admin: Admin, clock: Clock, request: SetAlarmRequest, timeout_s: float
) -> SetAlarmResponse | Reply:
    """Store or delete an alarm at the leader of the system group. The request is idempotent."""
    if not system.leads:
        return await admin.forward(SET_ALARM, system.id, request, timeout_s)
    key = _key(request.member)
    command = Command(put=PutRequest(key=key)) if request.active else Command(delete=DeleteRequest(key=key))
    if (await system_group.execute(system, command, clock.now() + timeout_s)).HasField("error"):
        return errors.change_not_recorded(surely_not_done=False)
    return SetAlarmResponse(slot=system.machine.applied_slot)


def stored_alarms(system: Group, members: Iterable[int]) -> list[int] | None:
    """Return those `members` that have an alarm in this node's replica, or None if the replica cannot be read."""
    try:
        return None if system.lost else [each for each in members if system.applier.get(_key(each)) is not None]
    except DamagedStore:  # The group has noticed the damage, and requests a snapshot.
        return None
