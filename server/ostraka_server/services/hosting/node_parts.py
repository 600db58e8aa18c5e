"""The identity of a hosted replica, and the resources and services that it receives from its node."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from ostraka._util.clock import Clock, WallClock
from ostraka_server.base.config import Config
from ostraka_server.base.runner import Runner
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.disk.log import AcceptorLog, RecoveredGroup
from ostraka_server.replica.driver.driver import Driver
from ostraka_server.replica.shard.budgets import MemoryBudget
from ostraka_server.replica.shard.checkpoint.reclaimer import NodeUpkeep
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.reservations.memory import ReservedMemory
from ostraka_server.replica.shard.running_clock import RunningClock
from ostraka_server.replica.shard.snapshots.copy_queue import CopyQueue
from ostraka_server.replica.shard.snapshots.size_classes import SnapshotRunners
from ostraka_server.replica.shard.snapshots.source_choice import Sources
from ostraka_server.replica.shard.snapshots.space import Space
from ostraka_server.replica.shard.watches.buffer import ChangeBuffers
from ostraka_server.rules.epochs import Voters
from ostraka_server.rules.machine import Caches, ChildShard
from ostraka_server.services.hosting.verification import Verifier
from ostraka_server.wire.membership_pb2 import Notice


@dataclass(frozen=True, slots=True)
class Descriptor:
    """The identity of a group and of this node's replica in it."""

    group: int
    shard: int
    replica: ReplicaId
    """The ID of this node's replica."""
    founders: Voters
    """The voters of the first epoch."""
    names: Mapping[ReplicaId, str]
    """The node of every replica that can be reached. The mapping is live."""
    logged: RecoveredGroup | None = None
    """The group's state in the log, if the replica is opened while the driver is using that log."""
    defers_verification: bool = False
    """Whether the replica may vote before its store has been verified."""


@dataclass(frozen=True, slots=True)
class NodeParts:
    """The resources that all groups of a node share."""

    config: Config
    cluster: int
    clock: Clock
    wall: WallClock
    running_clock: RunningClock
    random: Random
    log: AcceptorLog
    driver: Driver
    store_runner: Runner
    snapshot_runners: SnapshotRunners
    verifier: Verifier
    round_trip_to: Callable[[str], float | None]
    caches: Caches
    memory: MemoryBudget
    change_buffers: ChangeBuffers
    reserved_memory: ReservedMemory
    space: Space
    copies: CopyQueue
    upkeep: NodeUpkeep
    services: NodeServices


class NodeServices(Protocol):
    """The operations of the node that a hosted group calls (`replicas.py`)."""

    def reroute(self, group: Group, call: Call) -> None:
        """Take back a call that had no effect in this group."""

    def on_split(self, group: Group) -> None:
        """Start the child shard of a group that is paused at a split (`child_shards.py`)."""

    def is_starting(self, group: int) -> bool:
        """Return whether a child shard is about to get its state from its parent on this node."""

    async def host_all(self, children: Sequence[ChildShard]) -> None:
        """Open the replicas of those child shards whose first epoch names this node, and let them enter it."""

    async def await_stores(self, children: Sequence[ChildShard]) -> None:
        """Wait until none of these child shards could still need to be created from its parent on this node."""

    def has_room_for_log(self) -> bool:
        """Return whether the log may keep entries beyond its limits."""

    def sources(self, group: int) -> Sources:
        """Return the other replicas of a group that can send a snapshot."""

    def peer_notices(self, group: int) -> Mapping[ReplicaId, Notice]:
        """Return the current notice of each other replica of a group."""

    def is_copy_by_node(self, group: int) -> Mapping[str, bool]:
        """Return whether each other replica of a group that has sent a notice is an unconfirmed copy, by node."""

    def refresh(self) -> None:
        """Update the routing and the notices, because a replica has a new store or key range."""
