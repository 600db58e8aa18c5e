"""The checks of the steps of a restore. `validation.py` explains the two kinds of check."""

from __future__ import annotations

from typing import Protocol

from ostraka.v1 import common_pb2
from ostraka.v1 import restore_pb2 as pb
from ostraka_server.commands.expiry import TTL_MS_MAX, TTL_MS_MIN
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.validation import KEYS_TOGETHER_MAX, TOKEN_FLOOR_LIMIT, Limits, check_key, invalid

BACKUP_NAME_BYTES_MAX = 200
"""The maximum size of the text that identifies the backup of a restore."""

RESTORED_REVISION_LIMIT = 1 << 62
"""The exclusive limit on restored revisions and versions. Later ones then fit into the store's signed integers."""


class _Step(Protocol):
    key: bytes
    run: int


def check_step(request: _Step) -> Rejected | None:
    return check_key(request) if request.run else invalid("run is 0: pass the random id of the restore")


def check_begin(request: pb.RestoreBeginRequest) -> Rejected | None:
    if not 0 < (size := len(request.backup.encode())) <= BACKUP_NAME_BYTES_MAX:
        return invalid(f"backup must have 1 to {BACKUP_NAME_BYTES_MAX} bytes; got {size}")
    return check_step(request)


def check_import(request: pb.RestoreImportRequest) -> Rejected | None:
    if max(len(request.rows), len(request.leases)) > KEYS_TOGETHER_MAX:
        return invalid(f"an import can have at most {KEYS_TOGETHER_MAX} rows and as many leases: divide it")
    known = {0}
    for lease in request.leases:
        if not (lease.lease and TTL_MS_MIN <= lease.ttl_ms <= TTL_MS_MAX and 0 < lease.remaining_ms <= TTL_MS_MAX):
            return invalid(
                f"lease {lease.lease} is malformed: it needs an id, a ttl_ms of {TTL_MS_MIN} to {TTL_MS_MAX}, and a "
                f"remaining_ms of 1 to {TTL_MS_MAX}"
            )
        if not lease.shards:
            known.add(lease.lease)
    for row in request.rows:
        if not (
            row.key
            and 0 < row.create_revision <= row.mod_revision < RESTORED_REVISION_LIMIT
            and 0 < row.version < RESTORED_REVISION_LIMIT
            and row.lease in known
        ):
            return invalid(
                f"the row of key {row.key[:100]!r} is malformed: it needs a key, revisions in ascending order and a "
                "version from 1 to 2^62 - 1, and its lease must be in the request"
            )
    return check_step(request)


def check_finish(request: pb.RestoreFinishRequest) -> Rejected | None:
    if request.revision >= RESTORED_REVISION_LIMIT:
        return invalid(f"the revision must be less than 2^62; got {request.revision}")
    if request.token_floor >= TOKEN_FLOOR_LIMIT:
        return invalid(f"the token floor must be less than 2^63; got {request.token_floor}")
    return check_step(request)


def limit_state(request: pb.RestoreStateRequest, limits: Limits) -> Rejected | None:
    return _limit_sizes(max(len(request.key), request.key_bytes), request.value_bytes, limits)


def limit_import(request: pb.RestoreImportRequest, limits: Limits) -> Rejected | None:
    rows = request.rows[:]
    longest_key = max([len(request.key), *(len(row.key) for row in rows)])
    return _limit_sizes(longest_key, max((len(row.value) for row in rows), default=0), limits)


def _limit_sizes(key: int, value: int, limits: Limits) -> Rejected | None:
    for what, size, most in (("key", key, limits.key_bytes_max), ("value", value, limits.value_bytes_max)):
        if size > most:
            return Rejected(
                common_pb2.TOO_LARGE,
                f"the backup has a {what} of {size} bytes, which exceeds limits.{what}_bytes_max ({most}): raise that "
                "setting on every node, and run the restore again",
            )
    return None
