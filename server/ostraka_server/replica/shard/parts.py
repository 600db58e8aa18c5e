"""The services and the resources that a group receives from its node."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from ostraka._util.clock import Clock, WallClock
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.budgets import ApplyBudget, MemoryBudget
from ostraka_server.replica.shard.reads.read_index import ReadIndexMessage
from ostraka_server.replica.shard.reservations.memory import ReservedMemory
from ostraka_server.replica.shard.running_clock import RunningClock
from ostraka_server.replica.shard.watches.buffer import ChangeBuffers


class GroupHost(Protocol):
    """The services of the node that a group needs (`hosting/hosted_group.py`)."""

    def wake(self) -> None:
        """Include the group in the driver's next iteration."""

    def send(self, to: ReplicaId, message: ReadIndexMessage) -> None:
        """Send a message to another replica of the group without waiting for an iteration of the driver."""

    def reroute(self, call: Call) -> None:
        """Take back a call that had no effect on this replica, so that it can be routed again.

        This happens if the leader changed, the state was lost, or a split moved the call's keys.
        """

    def on_store_lost(self) -> None:
        """Request a snapshot, because the store is damaged or has diverged."""

    def on_split(self) -> None:
        """Start the child shard that the last applied entry has split off."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedParts:
    """The clocks, limits and budgets that the groups of one node share."""

    clock: Clock
    wall: WallClock
    running_clock: RunningClock
    unflushed_max: int
    """The number of applied entries that may wait for a flush (see `Applier`)."""
    step_rows: int
    """The number of rows that a scan reads in one step (see `LocalReads`)."""
    apply_budget: ApplyBudget
    memory: MemoryBudget = field(default_factory=MemoryBudget)
    change_buffers: ChangeBuffers = field(default_factory=ChangeBuffers)
    reserved_memory: ReservedMemory = field(default_factory=ReservedMemory)
    round_trip_to: Callable[[str], float | None] = lambda _: None
    """Returns the round-trip time to a node, if it is known."""
