"""Explains why a node cannot serve all shards."""

from __future__ import annotations

from collections.abc import Mapping

from ostraka_server.cluster.layout_publisher import published_shards
from ostraka_server.gateway.layout import SYSTEM_GROUP
from ostraka_server.shard.group import Group
from ostraka_server.shard.readiness import missing

_NOT_HERE = "this node has not yet applied the split that created the shard"


def shard_problems(groups: Mapping[int, Group]) -> list[str]:
    """Return one problem for each shard that a node with these groups cannot serve.

    A published shard without a local replica counts too, because it needs this node's vote if another node stops.
    """
    reasons = {group.shard: missing(group) for group in groups.values()}
    reasons |= {each.shard: _NOT_HERE for each in published_shards(groups[SYSTEM_GROUP]) if each.group not in groups}
    return [f"shard {shard}: {why}" for shard, why in reasons.items() if why]
