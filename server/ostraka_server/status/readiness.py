"""Explains why a node is not ready."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ostraka_server.cluster.layout_publisher import published_shards
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.membership.directory import State
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.group import Group
from ostraka_server.shard.status import why_not_ready

_NOT_HERE = "this node has not yet applied the split that created the shard"


def node_problems(gateway: Gateway, peer_problems: Callable[[], Sequence[str]]) -> list[str]:
    """Return the reasons why the node is not ready, or none if it is. `peer_problems` is `NodeStatus.peer_problems`."""
    if gateway.rejection is not None:
        return [gateway.rejection.error.message]
    assert gateway.backend is not None, "a gateway must reject all calls until it is opened"
    return [*shard_problems(gateway.backend.shards.local.groups), *peer_problems()]


def replacement_problems(roster: Roster) -> list[str]:
    """Return one problem for each node that this node is still replacing.

    Operators and Kubernetes stop a node when all others are ready. While a dead node votes in place of this one, that
    would cost a quorum.
    """
    leaving = (node for node in roster.directory.in_state(State.LEAVING) if node.successor == roster.own.id)
    names = (f"the former {node.name}" if node.name == roster.own.name else node.name for node in leaving)
    return [f"this node is still taking over the votes of {name}: see `ostraka node list`" for name in names]


def shard_problems(groups: Mapping[int, Group]) -> list[str]:
    """Return one problem for each shard that a node with these groups cannot serve.

    A shard of the stored shard layout without a local replica counts too, because it needs this node's vote if another
    node stops.
    """
    reasons = {group.shard: why_not_ready(group) for group in groups.values()}
    reasons |= {each.shard: _NOT_HERE for each in published_shards(groups[SYSTEM_GROUP]) if each.group not in groups}
    return [f"shard {shard}: {why}" for shard, why in reasons.items() if why]
