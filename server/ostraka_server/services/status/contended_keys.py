"""Selects the contended keys that `ostraka txns` lists."""

from collections.abc import Iterable
from heapq import nlargest
from typing import NamedTuple

from ostraka.v1.cluster_pb2 import ContendedKey
from ostraka_server.replica.shard.group import Group

CONTENDED_KEYS_MAX = 20
"""The number of keys that a node reports."""


class _Counted(NamedTuple):
    conflicts: int
    key: bytes
    group: Group


def contended_keys(groups: Iterable[Group], now: float) -> list[ContendedKey]:
    """Return the keys with the most conflicts and waits in those of the local replicas that lead."""
    counted = [
        _Counted(conflicts, key, group)
        for group in groups
        if group.leads
        for key, conflicts in group.stats.contention.keys(now).most_common(CONTENDED_KEYS_MAX)
    ]
    most_contended = nlargest(CONTENDED_KEYS_MAX, counted, key=lambda entry: entry.conflicts)
    return [
        ContendedKey(key=key, shard=group.shard, conflicts=conflicts, waiters=group.reservations.queues.waiters(key))
        for conflicts, key, group in most_contended
    ]
