"""Writes the cluster settings of a backup into the system group, as the last step of a restore."""

from __future__ import annotations

from typing import Final

from ostraka.clock import Clock
from ostraka.transport import WRITE_SETTINGS
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import Compare
from ostraka.v1.restore_pb2 import RestoreSettingsRequest, RestoreSettingsResponse
from ostraka_server.calls import errors
from ostraka_server.cluster import system_group
from ostraka_server.cluster.admin import TIMEOUT_FRACTION, Admin
from ostraka_server.cluster.backups import SETTINGS_PREFIX
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.levels import Level
from ostraka_server.shard.group import Group

RUN_PREFIX: Final = b"restored settings/"
"""Together with its id, the key in the system group that says that a restore has written its settings."""


async def write_settings(
    request: RestoreSettingsRequest, system: Group, admin: Admin, clock: Clock, timeout_s: float
) -> RestoreSettingsResponse | Reply:
    """Store all settings atomically, and return the response or a `Reply` that holds the error.

    Each restore stores them only once, so that a repeated request does not undo later changes.
    """
    if not (request.run and all(each.key.startswith(SETTINGS_PREFIX) for each in request.settings)):
        return errors.invalid(f"run must not be 0, and every key must start with {SETTINGS_PREFIX.decode()}")
    if not system.leads:
        return await admin.forward(WRITE_SETTINGS, SYSTEM_GROUP, request, timeout_s)
    if system.machine.level < Level.RESTORES:
        return errors.needs_upgrade("a restore", Level.RESTORES)
    command, marker = Command(), RUN_PREFIX + request.run.to_bytes(8)
    command.txn.compares.add(key=marker, operator=Compare.EQUAL, version=0)
    for key, value in {marker: b"", **{each.key: each.value for each in request.settings}}.items():
        command.txn.then.add(put={"key": key, "value": value})
    reply = await system_group.execute(system, command, clock.now() + TIMEOUT_FRACTION * timeout_s)
    return reply if reply.HasField("error") else RestoreSettingsResponse()
