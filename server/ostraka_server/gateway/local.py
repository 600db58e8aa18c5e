"""Connects this node's replicas to routing: feeds the routing table, and executes the calls that they can serve."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from operator import attrgetter
from typing import NamedTuple

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.request_levels import missing_feature
from ostraka_server.commands.growth import Growth
from ostraka_server.commands.table import COMMIT, STAGE
from ostraka_server.gateway.routing import LAYOUT_KEY, Layout, RoutingTable, Shard, ShardDescriptor
from ostraka_server.gateway.system_store import SystemStore
from ostraka_server.levels import HIGHEST
from ostraka_server.machine import KeyRange
from ostraka_server.shard.group import Group

Submit = Callable[[Group, Call], None]
"""Executes a call at a local replica that is able to serve it."""


class Shortage(NamedTuple):
    """A lack of disk space, because of which a shard accepts only some writes."""

    accepted: Growth
    """The highest growth of the writes that are still accepted."""
    rejection: Reply

    def check(self, call: Call) -> Reply | None:
        """Return the error for a write, or None. A batch that would succeed in part is sent back to be divided."""
        is_accepted = [growth <= self.accepted for growth in call.spec.growth(call.request)]
        if all(is_accepted):
            return None
        return errors.batch_partly_fits() if any(is_accepted) else self.rejection


class LocalReplicas:
    """The replicas on this node. A shard in the routing table does not need to have one."""

    def __init__(
        self, table: RoutingTable, groups: Mapping[int, Group], shortage: Callable[[Group], Shortage | None]
    ) -> None:
        """`groups` is a live mapping by group number. `shortage` returns None while a group has enough disk space."""
        self.table = table
        self.groups = groups
        self.check_stamped: Callable[[Group, Call], Reply | None] = lambda group, call: None
        """Returns the error for a write that is stamped with a user and must not be proposed, or None."""
        self.check_quotas: Callable[[Group, Call], Reply | None] | None = None
        """Returns the error for a write that a quota forbids. It is set only while a quota has been reached."""
        self.level_rejection: errors.LevelRejection = errors.needs_upgrade
        """Returns the error for a call whose feature level its group lacks. The control plane replaces it."""
        self._shortage = shortage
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

    def try_execute(self, number: int, call: Call, submit: Submit, *, reaches_leader: bool) -> bool:
        """Execute a call at the local replica of a group. Return False if there is none or it cannot serve the call.

        A follower can serve some reads, but needs a read index for most of them, and therefore `reaches_leader`. One
        that is behind leaves those to the leader. A learner or an outvoted follower serves nothing. A follower below a
        command's feature level may only lag, so the leader decides.
        """
        group = self.groups.get(number)
        if group is None:
            return False
        is_replica_read = call.spec.any_replica and group.accepts_reads and group.machine.level >= call.spec.level
        if is_replica_read and call.is_local_read and group.can_read_locally(call):
            group.read_locally(call)
            return True

        can_serve = group.leads or (is_replica_read and reaches_leader and group.follows_closely)
        if not can_serve:
            return False

        rejection = self._check(group, call)
        if rejection is not None:
            call.respond(rejection)
        else:
            submit(group, call)
        return True

    def _check(self, group: Group, call: Call) -> Reply | None:
        """Return the error for a call that the replica must not execute, or None."""
        # A replica of an older release would ignore a field that it does not know, and diverge.
        level = group.machine.level
        if level < HIGHEST and (feature := missing_feature(call, level)) is not None:
            is_new_leader = group.leads and (group.has_changed or not group.replica.has_applied_barrier)
            if is_new_leader or group.proposer.is_raising_to(feature.level):
                return errors.no_leader(group.shard)  # Entries that are not applied yet may raise the level.
            return self.level_rejection(feature.description, feature.level)

        if not call.is_read and call.parsed.HasField("actor"):
            denial = self.check_stamped(group, call)
            if denial is not None:
                return denial
        if not call.spec.internal:
            return None if call.is_read else self._check_space(group, call)

        # Nodes create the steps of two-phase commit, so `request_bytes_max` has not limited their size.
        size = len(call.command)
        limit = group.replica.config.window_bytes
        if size > limit and call.spec in (STAGE, COMMIT):
            return errors.too_large(
                f"the part of the transaction in shard {group.shard}, including what it read in other shards, has "
                f"{size} bytes and exceeds paxos.window_bytes ({limit}): use a smaller transaction"
            )
        # The later steps must not fail for lack of space, and the anchor was checked when the transaction began.
        return self._check_space(group, call) if call.spec is STAGE else None

    def _check_space(self, group: Group, call: Call) -> Reply | None:
        if self.check_quotas is not None and (rejection := self.check_quotas(group, call)) is not None:
            return rejection
        shortage = self._shortage(group)
        return None if shortage is None else shortage.check(call)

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

        # The other nodes know better if the local replica has not reached their epoch.
        if group is None or group.replica.epoch < reported.epoch:
            return replace(reported, shard=shard, feature_level=level)

        # A replica that has promised that epoch may know its leader before it has applied the entry with its voters.
        epoch, voters, _ = group.replica.configuration
        if epoch < reported.epoch:
            return replace(reported, shard=shard, leader=group.leader_node or reported.leader, feature_level=level)

        # A voter that knows no leader overrides the reports. A learner or a stalled replica may have missed the leader.
        leader = group.leader_node
        if leader is None and (group.is_stalled or not group.replica.is_voter) and epoch == reported.epoch:
            leader = reported.leader
        return ShardDescriptor(shard, epoch, tuple(sorted(voters.values())), leader, level)


def shards_of(ranges: Mapping[int, KeyRange]) -> list[Shard]:
    """Return the shards that these replicas hold or have split off. `ranges` is keyed by group number.

    Only a parent knows the revision of a split. The routing table derives the ends of the shards from their starts.
    """
    # The system group and the first shard start at the empty key, and every routing table has them.
    own = [Shard(number, number, held.start, held.end) for number, held in ranges.items() if held.start]
    children = [child for held in ranges.values() for child in held.children]
    split_off = [Shard(child.group, child.group, child.start, child.end, child.revision) for child in children]
    return own + split_off


def published_shards(system: Group) -> Sequence[Shard]:
    """Return the shards that the local replica of the system group lists, or none if it has no usable store."""
    row = SystemStore(system).get(LAYOUT_KEY)
    if row is None or row.version == 0:  # A key that does not exist has the version 0.
        return ()
    return _decode_layout(row.value).shards


_decode_layout = lru_cache(maxsize=1)(Layout.decode)
