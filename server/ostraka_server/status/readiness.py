"""What keeps a node from serving every shard, as far as it knows."""

from __future__ import annotations

from collections.abc import Mapping

from ostraka_server.cluster.layout_publisher import published_shards
from ostraka_server.gateway.layout import SYSTEM_GROUP
from ostraka_server.shard.group import Group
from ostraka_server.shard.readiness import missing

_NOT_HERE = "this node has not yet applied the split that created the shard"


def lacking(groups: Mapping[int, Group]) -> list[str]:
    """Of a node with these groups; nothing where it is ready. A shard that it has no replica of counts, too: others
    have published it, and need its vote once one of them stops."""
    whys = {group.shard: missing(group) for group in groups.values()}
    whys |= {each.shard: _NOT_HERE for each in published_shards(groups[SYSTEM_GROUP]) if each.group not in groups}
    return [f"shard {shard}: {why}" for shard, why in whys.items() if why]
