"""The former interface to the local replicas. Use `LocalReplicas` and its routing table instead."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.gateway.local import LocalReplicas
from ostraka_server.gateway.routing import SYSTEM_GROUP, Layout, RoutingTable, Shard
from ostraka_server.shard.group import Group


class Router(LocalReplicas):
    """Finds local replicas by key and by shard number."""

    def __init__(self, groups: Mapping[int, Group], write_rejection: Callable[[], Reply | None] = lambda: None) -> None:
        super().__init__(RoutingTable(), groups, write_rejection)

    @property
    def layout(self) -> Layout:
        return self.table.layout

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
