"""Connects this node's replicas to routing: feeds the routing table, and executes the calls that they can serve."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.request_levels import missing_feature
from ostraka_server.commands.table import COMMIT, STAGE
from ostraka_server.gateway.routing import FIRST_LAYOUT, SYSTEM_GROUP, RoutingTable, Shard, ShardDescriptor
from ostraka_server.levels import HIGHEST
from ostraka_server.machine import KeyRange
from ostraka_server.shard.group import Group

Submit = Callable[[Group, Call], None]
"""Executes a call at a local replica that is able to serve it."""


class LocalReplicas:
    """The replicas on this node. A shard in the routing table does not need to have one."""

    def __init__(
        self, table: RoutingTable, groups: Mapping[int, Group], write_rejection: Callable[[], Reply | None]
    ) -> None:
        """Create the gateway's view of the replicas on this node.

        `groups` is a live mapping by group number. `write_rejection` returns an error while the disk is full.
        """
        self.table = table
        self.groups = groups
        self._write_rejection = write_rejection
        self._watched: set[int] = set()
        self._reported: Mapping[int, ShardDescriptor] = {}
        self.refresh()

    def refresh(self) -> None:
        """Update the routing table. Call this whenever a replica has been opened or its key range may have changed."""
        shards = shards_of({number: group.machine.key_range for number, group in self.groups.items()})
        by_group = {shard.group: shard for shard in (*self.table.layout.shards, *shards)}
        self.table.update(*map(self._describe, (Shard(0, SYSTEM_GROUP, b"", b""), *by_group.values())))
        for number in sorted(self.groups.keys() - self._watched):
            self._watched.add(number)
            self.groups[number].listeners.append(partial(self._leader_changed, number))

    def is_behind(self, number: int, epoch: int) -> bool:
        """Return whether another node knows more about a group than this one, given that it is in this epoch."""
        group = self.groups.get(number)
        if group is None or self.table.descriptor(number) is None:
            return True
        return group.replica.configuration.epoch < epoch

    @property
    def uses_reports(self) -> bool:
        """Whether any descriptor currently comes from another node."""
        return bool(self._reported)

    def use_reports(self, reported: Mapping[int, ShardDescriptor]) -> None:
        """Replace what other nodes report about the groups for which `is_behind` is true."""
        before, self._reported = self._reported, reported
        for number in sorted(before.keys() | reported.keys()):
            known = self.table.descriptor(number)
            if (descriptor := self._describe((known or reported[number]).shard)) != known:
                self.table.update(descriptor)

    def try_execute(self, number: int, call: Call, submit: Submit, *, reaches_leader: bool) -> bool:
        """Execute a call at the local replica of a group. Return False if there is none or it cannot serve the call.

        A follower can serve some reads, but needs a read index for most of them, and therefore `reaches_leader`. A
        learner serves nothing. A follower below a command's feature level may only lag, so the leader decides.
        """
        group = self.groups.get(number)
        if group is None:
            return False
        is_replica_read = call.spec.any_replica and group.serves_reads and group.machine.level >= call.spec.level
        if is_replica_read and call.is_local_read and group.can_read_locally(call):
            group.read_locally(call)
        elif not (group.leads or (is_replica_read and reaches_leader and group.replica.leader is not None)):
            return False
        elif (rejection := self._check(group, call)) is not None:
            call.respond(rejection)
        else:
            submit(group, call)
        return True

    def _check(self, group: Group, call: Call) -> Reply | None:
        """Return the error for a call that the replica must not execute, or None."""
        level = group.machine.level
        if level < HIGHEST and (feature := missing_feature(call, level)) is not None:
            return errors.needs_upgrade(feature.description, feature.level)
        if not call.spec.internal:
            return None if call.is_read else self._write_rejection()
        # Nodes create the steps of two-phase commit, so `request_bytes_max` has not limited their size.
        size, limit = len(call.command), group.replica.config.window_bytes
        if size > limit and call.spec in (STAGE, COMMIT):
            return errors.too_large(
                f"the part of the transaction in shard {group.shard}, including what it read in other shards, has "
                f"{size} bytes and exceeds paxos.window_bytes ({limit}): use a smaller transaction"
            )
        return None

    def _describe(self, shard: Shard) -> ShardDescriptor:
        group, reported = self.groups.get(shard.group), self._reported.get(shard.group)
        if group is None:
            return reported or self.table.descriptor(shard.group) or ShardDescriptor(shard)
        epoch, voters, _ = group.replica.configuration
        if reported is None or reported.epoch <= epoch:
            return ShardDescriptor(shard, epoch, tuple(sorted(voters.values())), group.leader_node)
        leader = group.leader_node if group.replica.epoch >= reported.epoch else reported.leader
        return replace(reported, shard=shard, leader=leader)

    def _leader_changed(self, number: int) -> None:
        if (known := self.table.descriptor(number)) is not None:
            self.table.update(self._describe(known.shard))


def shards_of(ranges: Mapping[int, KeyRange]) -> list[Shard]:
    """Return the shards that descend from the first shard, according to the splits that local replicas have applied.

    `ranges` is keyed by group number. A shard that has no entry keeps the key range with which it was created.
    """
    shards, remaining = [], list(FIRST_LAYOUT.shards)
    while remaining:
        shard = remaining.pop()
        children = ranges[shard.group].children if shard.group in ranges else ()
        shards.append(replace(shard, end=children[-1].start if children else shard.end))
        remaining += [Shard(each.group, each.group, each.start, each.end, each.revision) for each in children]
    return shards
