"""From a key to its group, by what the replicas of this node have applied. Pure decisions, nothing awaited."""

from __future__ import annotations

from collections.abc import Mapping

from ostraka_server.gateway.layout import FIRST_LAYOUT, SYSTEM_GROUP, Shard, layout_of
from ostraka_server.shard.group import Group


class Router:
    """It may lag behind other nodes: then those that it leads to know better."""

    def __init__(self, groups: Mapping[int, Group]) -> None:
        """`groups`: those of this node, by number; later ones come into it."""
        self.groups = groups
        self.layout = FIRST_LAYOUT
        self.refresh()

    def refresh(self) -> None:
        """Shards have been split, or their groups have come."""
        self.layout = layout_of({number: group.machine.key_range for number, group in self.groups.items()})

    @property
    def is_whole(self) -> bool:
        """Whether one shard has all keys."""
        return len(self.layout.shards) == 1

    def group_of(self, key: bytes) -> Group | None:
        """The group whose shard has `key`; None while it is not here yet."""
        return self.groups.get(self.layout.shard_of(key).group)

    def data_group(self, shard: int) -> Group | None:
        """The group that serves a shard which clients may name, 0 being the only one; None where there is no such."""
        if shard == 0:
            return self.groups[self.layout.shards[0].group] if self.is_whole else None
        found = self.shard(shard)
        return None if found is None else self.groups.get(found.group)

    def group_of_shard(self, shard: int) -> Group | None:
        """The group that serves a shard, by the shard's number; the system group for 0."""
        return self.groups[SYSTEM_GROUP] if shard == self.groups[SYSTEM_GROUP].shard else self.data_group(shard)

    def shard(self, number: int) -> Shard | None:
        """A shard of the layout, by its number."""
        return next((each for each in self.layout.shards if each.shard == number), None)
