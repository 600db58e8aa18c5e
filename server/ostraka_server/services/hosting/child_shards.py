"""Creates the local replica of a child shard after a split, and gives it its initial state.

The rules are numbered in `DESIGN.md`. Without any one of them, some order of events loses or repeats writes.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from ostraka._util.clock import Clock
from ostraka._util.waiting import until
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.disk.store import DamagedStore, StoreError
from ostraka_server.rules.machine import ChildShard
from ostraka_server.rules.machine.lease.leases import Leases
from ostraka_server.services.hosting.hosted_group import HostedGroup

COPY_RETRY_S = 1.0
"""The pause between two attempts to copy a store."""

COPY_ATTEMPTS = 3
"""After this many failures, a child shard waits for a snapshot instead, if a quorum of other voters has its store."""

POLL_S = 0.1
"""How often a parent that waits for its child checks whether the child has its own store."""

CAMPAIGN_INTERVAL_S = 0.025
"""The pause between two requests for votes in a new child shard."""

CAMPAIGNS_MAX = 40
"""The number of times that the parent shard's leader requests votes in a new child shard.

It needs several, because the followers may not have applied the split yet. After this many attempts, the normal
election timeout applies.
"""

log = logging.getLogger("ostraka.group")


class ChildShards:
    """Starts the child shards of one node."""

    def __init__(self, host: Callable[[ChildShard], Awaitable[HostedGroup | None]], clock: Clock) -> None:
        """Create the component that starts the child shards that splits produce on this node.

        `host` returns the replica of a child shard, and opens it first if necessary. The log must record where the
        child's entries start before that replica promises anything. It returns None if this node is not a first voter
        of the child, or if the child has since moved away.
        """
        self._host = host
        self._clock = clock
        self.uncopied: set[HostedGroup] = set()
        """The children whose store could not be copied yet, usually for lack of space. Neither they nor their parents
        are flushed, so both eventually stop applying. This node should not lead while there are any."""
        self.starting: set[int] = set()
        """The children that are about to get their state from a local parent, and so need no snapshot."""

    async def start(self, parent: HostedGroup) -> None:
        """Start the child shard of a replica that is paused at a split, and copy the parent's store for it."""
        machine = parent.group.machine
        split = machine.key_range.children[-1]
        if parent.has_own_store:
            self.starting.add(split.group)

        leases = await parent.splits.divide_leases()  # The parent is paused until its store is frozen.
        async with parent.flusher.frozen_at_split() as has_state:
            # If the parent has installed a snapshot meanwhile, its store no longer has the state at the split.
            can_copy = has_state and parent.group.applier.stored_split == split
            child = await self._host(split)
            if child is not None:
                # Whether the child has state is unknown until its store has been verified.
                await until(self._clock, lambda: child.group.is_closed or not child.group.is_verifying, poll_s=POLL_S)
                async with child.flusher.idle():  # This waits for any snapshot that is being installed.
                    if can_copy and not child.group.has_state and _can_start_from_parent(child, split):
                        # The divided leases belong to `machine`, and are outdated if the parent has replaced it.
                        inherited = leases if parent.group.machine is machine else None
                        await self._start_from(parent, child, inherited)

        self.starting.discard(split.group)
        parent.flusher.hurry()  # The parent's store keeps the child's rows until it has advanced beyond the split.

    async def elect(self, parent: HostedGroup, split: ChildShard) -> None:
        """Vote in the child shard, and campaign in it if this node leads the parent.

        Unlike `start`, this does not wait for the parent's flush, which takes seconds on a follower of a large shard.
        """
        leads = parent.group.leads
        hosted = await self._host(split)
        if hosted is None:
            return

        child = hosted.group
        child.note_last_leader(parent.group.last_leader)
        if leads:
            for _ in range(CAMPAIGNS_MAX):
                if child.replica.leader is not None:
                    return
                child.campaign()
                await self._clock.sleep(CAMPAIGN_INTERVAL_S)

    async def await_stores(self, splits: Iterable[ChildShard]) -> None:
        """Wait until none of these child shards could still need to be created from its parent on this node."""
        for split in splits:
            if (child := await self._host(split)) is not None:
                await until(self._clock, partial(_is_independent, child, split), poll_s=POLL_S)

    async def _start_from(self, parent: HostedGroup, child: HostedGroup, leases: Leases | None) -> None:
        """Let the child serve from the parent's frozen store, and then give it a copy of its own."""
        try:
            machine = await child.files.load_machine(parent.store, leases)
            if child.group.is_closed:
                return
            child.splits.borrow_store(parent.splits, machine)
            log.info("new shard started after a split", extra=fields(group=child.group.id, parent=parent.group.id))
            await self._copy_store(parent, child)
        except DamagedStore as damage:
            for hosted in (parent, child):
                hosted.group.applier.report_damage(damage)
        self.uncopied.discard(child)

    async def _copy_store(self, parent: HostedGroup, child: HostedGroup) -> None:
        """Copy the parent shard's store, retrying until that succeeds or a snapshot can replace the copy.

        Raises DamagedStore.
        """
        failures = 0
        while not child.is_unwanted:
            if failures >= COPY_ATTEMPTS and child.has_quorum_of_other_stores:
                break
            try:
                await child.splits.copy_store(parent.splits)
                return
            except DamagedStore:
                raise
            except (StoreError, OSError) as error:
                log.warning(
                    "cannot create the store of a new shard, retrying: check this node's disk",
                    extra=fields(group=child.group.id, why=str(error)),
                )
                self.uncopied.add(child)
                failures += 1
            await self._clock.sleep(COPY_RETRY_S)

        # The copy is abandoned. The child must stop using the parent's store, which is about to change.
        child.group.applier.lose()
        child.on_store_lost()


def _is_independent(child: HostedGroup, split: ChildShard) -> bool:
    """Return whether the child has no further use for its parent's state at the split."""
    return child.has_own_store or not _can_start_from_parent(child, split)


def _can_start_from_parent(child: HostedGroup, split: ChildShard) -> bool:
    """Return whether the replica's log could continue from the state at the split."""
    return not child.group.is_closed and child.group.applier.base <= split.slot
