"""Keeps the routing table up to date, from this node's replicas and from the reports of the other nodes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from operator import attrgetter

from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import LAYOUT_KEY, Layout, RoutingTable, Shard, ShardDescriptor
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.machine import KeyRange


class LocalReplicas:
    """The replicas on this node. A shard in the routing table does not need to have one."""

    def __init__(self, table: RoutingTable, groups: Mapping[int, Group]) -> None:
        """`groups` is a live mapping by group number."""
        self.table = table
        self.groups = groups
        self._watched: dict[int, Group] = {}
        """The replicas as of the last `refresh`. Each has a listener that updates its descriptor."""
        self._reported: dict[int, ShardDescriptor] = {}
        """What the other nodes report about each group."""
        self.refresh()

    def refresh(self) -> None:
        """Update the routing table, because a replica has been opened or deleted, or its key range may have changed."""
        self.learn(shards_of({number: group.machine.key_range for number, group in self.groups.items()}))
        for number in sorted(self.groups.keys() | self._watched.keys()):
            self._update_descriptor(number)
        for number, group in self.groups.items():
            if self._watched.get(number) is not group:
                group.listeners.append(partial(self._update_descriptor, number, must_notify=True))
        self._watched = dict(self.groups)

    def learn(self, shards: Iterable[Shard]) -> None:
        """Add those shards to the layout that it does not have yet."""
        # If a shard is listed twice, the entry that knows the revision of its split comes last, and is kept.
        by_revision = sorted(shards, key=attrgetter("revision"))
        new = {shard.group: shard for shard in by_revision if not self.table.has(shard)}

        # `next`, the number that is reserved for a child shard, is erased because only the stored layout keeps it.
        descriptors = [self._describe(replace(shard, next=0)) for shard in new.values()]
        self.table.update(*descriptors)

    def use_report(self, number: int, reported: ShardDescriptor | None) -> None:
        """Replace what the other nodes report about a group. None means that none of them does."""
        if reported is None:
            self._reported.pop(number, None)
        else:
            self._reported[number] = reported
            self.learn([reported.shard])
        self._update_descriptor(number)

    def feature_level(self, number: int) -> int:
        """Return the highest level that a group is known to have, or 0. Its descriptor may lag behind its replica."""
        descriptor = self.table.descriptor(number)
        group = self.groups.get(number)
        described = 0 if descriptor is None else descriptor.feature_level
        return max(described, group.machine.level) if group is not None and group.has_state else described

    def applied_revision(self, key: bytes) -> int:
        """Return the revision of the local replica that holds `key`, or 0 if there is none. Its shard may be ahead."""
        group = self.groups.get(self.table.layout.shard_of(key).group)
        if group is None or not group.has_state or not group.machine.key_range.has(key):
            return 0
        return group.machine.revision

    def _update_descriptor(self, number: int, *, must_notify: bool = False) -> None:
        """Describe a known group again. `must_notify` calls the table's listeners even if nothing has changed."""
        known = self.table.descriptor(number)
        if known is None:
            return
        descriptor = self._describe(known.shard)
        if must_notify or descriptor != known:
            self.table.update(descriptor)

    def _describe(self, shard: Shard) -> ShardDescriptor:
        """Combine the local replica, which may be absent or behind, with what the other nodes report."""
        group = self.groups.get(shard.group)
        known = self.table.descriptor(shard.group) or ShardDescriptor(shard)
        reported = self._reported.get(shard.group) or replace(known, leader=None)
        local_level = group.machine.level if group is not None and group.has_state else 0
        level = max(known.feature_level, reported.feature_level, local_level)

        # The other nodes know better if the local replica has not promised their epoch.
        if group is None or group.replica.epoch < reported.epoch:
            return replace(reported, shard=shard, feature_level=level)

        # A replica that has promised that epoch may know its leader before it has applied the entry with its voters.
        applied_epoch, voters, _ = group.replica.configuration
        if applied_epoch < reported.epoch:
            return replace(reported, shard=shard, leader=group.leader_node or reported.leader, feature_level=level)

        # A voter that knows no leader overrides the reports. A learner or a stalled replica may have missed the leader.
        leader = group.leader_node
        if leader is None and (group.is_stalled or not group.replica.is_voter) and applied_epoch == reported.epoch:
            leader = reported.leader
        return ShardDescriptor(shard, applied_epoch, tuple(sorted(voters.values())), leader, level)


def shards_of(ranges: Mapping[int, KeyRange]) -> list[Shard]:
    """Return the shards that these replicas hold or have split off. `ranges` is keyed by group number.

    Only a parent knows the revision of a split. The routing table derives the ends of the shards from their starts.
    """
    # The system group and the first shard start at the empty key, and every routing table has them.
    own = [
        Shard(shard=number, group=number, start=held.start, end=held.end)
        for number, held in ranges.items()
        if held.start
    ]
    children = [child for held in ranges.values() for child in held.children]
    split_off = [
        Shard(shard=child.group, group=child.group, start=child.start, end=child.end, revision=child.revision)
        for child in children
    ]
    return own + split_off


def published_shards(system: Group) -> Sequence[Shard]:
    """Return the shards that the local replica of the system group lists, or none if it has no usable store."""
    row = SystemStore(system).get(LAYOUT_KEY)
    if row is None or row.version == 0:  # A key that does not exist has the version 0.
        return ()
    return _decode_layout(row.value).shards


_decode_layout = lru_cache(maxsize=1)(Layout.decode)
