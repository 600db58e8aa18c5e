"""Explains why a node is not ready."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ostraka_server.cluster.layout_publisher import published_shards
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.shard.group import Group
from ostraka_server.shard.status import why_not_ready

_NOT_HERE = "this node has not yet applied the split that created the shard"


def node_problems(gateway: Gateway, link_problems: Callable[[], Sequence[str]]) -> list[str]:
    """Return the reasons why the node is not ready, or none if it is. `link_problems` is `Links.problems`."""
    if gateway.rejection is not None:
        return [gateway.rejection.error.message]
    assert gateway.backend is not None, "a gateway must reject all calls until it is opened"
    return [*shard_problems(gateway.backend.shards.local.groups), *link_problems()]


def shard_problems(groups: Mapping[int, Group]) -> list[str]:
    """Return one problem for each shard that a node with these groups cannot serve.

    A shard of the stored shard layout without a local replica counts too, because it needs this node's vote if another
    node stops.
    """
    reasons = {group.shard: why_not_ready(group) for group in groups.values()}
    reasons |= {each.shard: _NOT_HERE for each in published_shards(groups[SYSTEM_GROUP]) if each.group not in groups}
    return [f"shard {shard}: {why}" for shard, why in reasons.items() if why]
