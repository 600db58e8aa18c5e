"""Reads and changes the list of quotas, which is one row of the system group."""

from collections.abc import Mapping
from contextlib import suppress
from random import Random
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.services.cluster.backups import SETTINGS_PREFIX
from ostraka_server.wire.quota_pb2 import StoredQuotas

QUOTAS_KEY: Final = SETTINGS_PREFIX + b"quotas"

QUOTAS_MAX = 2000
QUOTA_PREFIX_BYTES_MAX = 256
"""Together, these keep the row and the log entry with a shard's meters below 1 MiB."""


class Limit(NamedTuple):
    """A quota without its usage."""

    id: int
    limit_bytes: int


def decode(value: bytes) -> dict[bytes, Limit]:
    """Return the quotas in the row by prefix. A restore can store any value, so a malformed one means none."""
    with suppress(DecodeError):
        return {quota.prefix: Limit(quota.id, quota.limit_bytes) for quota in StoredQuotas.FromString(value).quotas}
    return {}


def _encode(limits: Mapping[bytes, Limit]) -> bytes:
    stored = StoredQuotas()
    for prefix, limit in sorted(limits.items()):
        stored.quotas.add(prefix=prefix, id=limit.id, limit_bytes=limit.limit_bytes)
    return stored.SerializeToString()


async def change(store: SystemStore, prefix: bytes, limit_bytes: int | None, random: Random, deadline: float) -> bool:
    """Set a quota at the system group's leader, or remove it if `limit_bytes` is None.

    Return whether that has changed anything. Raises RequestFailed.
    """
    if len(prefix) > QUOTA_PREFIX_BYTES_MAX:
        why = f"the prefix of a quota has at most {QUOTA_PREFIX_BYTES_MAX} bytes; got {len(prefix)}"
        raise RequestFailed(errors.invalid(why))

    while True:
        row = await store.read(QUOTAS_KEY, deadline)
        limits = decode(row.value)
        old = limits.pop(prefix, None)
        if limit_bytes is not None:
            if len(limits) >= QUOTAS_MAX:
                why = f"the cluster already has the maximum of {QUOTAS_MAX} quotas: remove one"
                raise RequestFailed(errors.invalid(why))
            # A changed quota keeps its id, and so its meters. A new id makes the shards measure the prefix again.
            limits[prefix] = Limit(random.getrandbits(64) if old is None else old.id, limit_bytes)
        if limits.get(prefix) == old:
            return False
        if await store.compare_and_set({QUOTAS_KEY: row.mod_revision}, {QUOTAS_KEY: _encode(limits)}, deadline):
            return True
