"""Transactions over several shards that have not ended, for people who look into why."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.machine.txn.staging import name_of
from ostraka_server.shard.group import Group


@dataclass(slots=True)
class Unfinished:
    """What the leader of one shard knows of a transaction."""

    id: str
    shard: int
    anchor: bytes
    is_committed: bool
    """Else the shard has staged a part of it, and waits for its anchor."""
    since: float
    """When this node has seen it first, on its clock."""
    shards: list[int] = field(default_factory=list)
    """Of a committed one, the shards that staged parts."""


def text_of(attempt: Attempt) -> str:
    """The id of an attempt, as people write it."""
    return f"{attempt.group}-{attempt.round}-{attempt.replica:x}-{attempt.number}"


def unfinished(groups: Iterable[Group], since: Mapping[bytes, float], now: float) -> list[Unfinished]:
    """Of the groups that are led here, the oldest first."""
    found = []
    for group in groups:
        if group.lost or not group.leads:
            continue
        for name, stage in group.machine.staging.stages.items():
            id, anchor = text_of(stage.attempt), stage.attempt.anchor
            found.append(Unfinished(id, group.shard, anchor, is_committed=False, since=since.get(name, now)))
        for commit in group.machine.staging.commits.values():
            id, anchor, begun = text_of(commit.attempt), commit.attempt.anchor, since.get(name_of(commit.attempt), now)
            shards = sorted({each.group for each in commit.staged})
            found.append(Unfinished(id, group.shard, anchor, is_committed=True, since=begun, shards=shards))
    return sorted(found, key=lambda each: each.since)
