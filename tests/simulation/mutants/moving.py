"""Bugs in how nodes host moving groups, and in when they are removed. `sealing.py` has those of the protocol."""

from collections import ChainMap
from copy import copy
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SHARDS
from ostraka_server.routing.peers.admission.standing import Standing
from ostraka_server.rules.epochs import Configuration
from ostraka_server.rules.membership.directory import NodeId, NodeRecord, State
from ostraka_server.rules.placement.moves import due_removals
from ostraka_server.rules.placement.view import View
from ostraka_server.services.cluster import placer
from ostraka_server.services.hosting.child_shards import ChildShards
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.mover import DecidedSlots, Mover
from ostraka_server.services.hosting.node_parts import Descriptor, NodeParts
from ostraka_server.services.hosting.reconciler import Reconciler
from ostraka_server.wire.membership_pb2 import Notice, Notices
from tests.simulation.mutants.mutant import Patches


def notices_enter_epochs() -> Patches:
    """A replica enters the epoch that another node reports, whatever its own state is."""
    original = Reconciler._on_notices

    def on_notices(self: Reconciler, node: NodeId, notices: Notices) -> None:
        original(self, node, notices)
        for notice in notices.replicas:
            if (group := self._host.local.groups.get(notice.group)) is not None:
                voters = {voter.replica: voter.node for voter in notice.voters}
                group.configure(Configuration(notice.epoch, voters, notice.epoch_began))

    return [patch.object(Reconciler, "_on_notices", on_notices)]


def borrower_enters_epoch() -> Patches:
    """A child shard enters its next epoch while its state is still in its parent's store."""

    def enter_applied_epoch(self: Group) -> None:
        if self.has_state and self.machine.configuration is not None:
            self.configure(self.machine.configuration)

    return [patch.object(Group, "enter_applied_epoch", enter_applied_epoch)]


def admitted_nodes_vote() -> Patches:
    """After a seal, every admitted node counts as a voter."""
    original = Group.configure

    def configure(self: Group, configuration: Configuration) -> None:
        original(self, configuration._replace(voters={**self.names, **configuration.voters}))

    return [patch.object(Group, "configure", configure)]


def unknown_shards_not_opened() -> Patches:
    """A node opens only the first shard and the children that it splits off itself, and no other that names it."""
    original = Reconciler._must_open

    def must_open(self: Reconciler, notice: Notice) -> bool:
        return notice.group in SHARDS and original(self, notice)

    return [patch.object(Reconciler, "_must_open", must_open)]


def removed_at_the_seal() -> Patches:
    """A node is removed once no group names it, even if the next epoch has not decided anything."""

    def removals(view: View) -> list[NodeRecord]:
        leaving = view.directory.in_state(State.LEAVING)
        return [node for node in leaving if view.is_complete and not view.votes()[node.id]]

    return [patch.object(placer, "due_removals", removals)]


def removal_overlooks_children() -> Patches:
    """A node is removed once the system group and the first shard no longer need it."""

    def removals(view: View) -> list[NodeRecord]:
        initial = copy(view)
        initial.groups = {number: group for number, group in view.groups.items() if number in SHARDS}
        with patch.object(View, "is_complete", view.is_complete):
            return due_removals(initial)

    return [patch.object(placer, "due_removals", removals)]


def late_split_resets_child() -> Patches:
    """A parent that applies a split late or twice reinitializes the child, even if the child has its own store."""
    original = ChildShards.start

    async def start(self: ChildShards, parent: HostedGroup) -> None:
        child = await self._host(parent.group.machine.key_range.children[-1])
        if child is not None and child.has_own_store:
            child.splits.borrow_store(parent.splits, await child.files.load_machine(parent.store))
        await original(self, parent)

    return [patch.object(ChildShards, "start", start)]


def seal_before_child_is_copied() -> Patches:
    """A parent is sealed although its child's state exists only in the parent's stores."""
    return [patch.object(Mover, "_uncopied_child", lambda self, group: "")]


def seal_above_undecided_slots() -> Patches:
    """The leader proposes the seal without waiting for the earlier slots, which may hold a split."""

    async def seal(self: Mover, group: Group, decided: DecidedSlots) -> None:
        group.proposer.seal(self._requested_voters(group))

    return [patch.object(Mover, "_seal", seal)]


def identity_by_name() -> Patches:
    """An empty data directory takes over the replica IDs of the founder with the same name."""
    original = HostedGroup.open

    async def open_group(descriptor: Descriptor, factory: Any, node: NodeParts) -> HostedGroup:
        namesakes = (replica for replica, name in descriptor.founders.items() if name == node.config.node)
        own = next(namesakes, descriptor.replica)
        names = ChainMap({own: node.config.node}, descriptor.names)
        return await original(replace(descriptor, replica=own, names=names), factory, node)

    return [patch.object(HostedGroup, "open", open_group)]


def removal_ignored() -> Patches:
    """A removed node neither stops nor rejects its data directory."""
    original = Standing.state

    def state(self: Standing) -> State | None:
        found = original.__get__(self)
        return State.LEAVING if found is State.REMOVED else found

    return [patch.object(Standing, "state", property(state))]
