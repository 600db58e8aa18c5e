"""Rebuilds one group on the survivor that the plan has chosen for it.

The entry for each slot follows from the plan and from the frozen logs. After a restart, the rebuild therefore simply
continues after the replica's last decided slot.
"""

import logging

from ostraka._transport import TransportError
from ostraka._util.clock import Clock, WallClock
from ostraka.v1.recovery_pb2 import GroupRecovery, LogPage, RecoveryPlan
from ostraka_server.base.logging_setup import LogLimiter, fields
from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store, StoreError
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.recovery.entries import ForcedEntries
from ostraka_server.services.recovery.remote import Nodes
from ostraka_server.services.recovery.survivor import PAGE_SLOTS, POLL_S

RETRY_S = 0.2
"""The pause before a step is repeated that has failed because of another survivor or of the disk."""

log = logging.getLogger("ostraka.group")


class Rebuild:
    """Decides the entries of one frozen group, through its forced seal."""

    def __init__(
        self,
        plan: RecoveryPlan,
        planned: GroupRecovery,
        replicas: Replicas,
        nodes: Nodes,
        roster: Roster,
        clock: Clock,
        wall: WallClock,
    ) -> None:
        self._plan = plan
        self._planned = planned
        self._replicas = replicas
        self._nodes = nodes
        self._own = roster.own
        self._survivors = [node for node in roster.directory.admitted if node.name in plan.survivors]
        self._clock = clock
        voters = {self._own.replica_in(planned.shard): self._own.name}
        self._entries = ForcedEntries(plan, planned.shard, voters, wall.unix_ms())
        self._children = {
            group.shard: group
            for group in plan.groups
            if group.source == GroupRecovery.PARENT and group.parent == planned.shard
        }
        """The shards that are created again from this one."""

    async def run(self) -> None:
        """Return once the group has left the epoch of the recovery. This node must have frozen it."""
        shard = self._planned.shard
        log_limiter = LogLimiter(self._clock)
        while self._replicas.log.state(shard).promised.epoch <= self._plan.epoch:
            try:
                await self._step()
            except (TransportError, StoreError, OSError) as error:
                if log_limiter.is_due("retry"):
                    log.info("the recovery of a group is waiting", extra=fields(group=shard, why=str(error)))
                await self._clock.sleep(RETRY_S)
            await self._clock.sleep(POLL_S)

    async def _step(self) -> None:
        """Decide the next entries, if the previous ones have been applied."""
        hosted = self._replicas.hosted.get(self._planned.shard)
        if hosted is not None and hosted.group.is_verifying:
            return
        if hosted is None or not hosted.group.has_state:
            if self._planned.source == GroupRecovery.EMPTY:
                await self._start_empty()
            return

        group = hosted.group
        replica = group.replica
        decided = replica.decided_through
        if not replica.is_frozen or replica.is_sealed or group.machine.applied_slot < decided:
            return

        payloads = await self._payloads_from(decided + 1)
        if not payloads:
            payloads = await self._prepare_splits_and_seal(hosted)

        # The replica may have changed while the logs were read.
        if replica.decided_through == decided and replica.epoch == self._plan.epoch and group.has_state:
            replica.force(payloads)
            hosted.wake()

    async def _payloads_from(self, slot: int) -> list[bytes]:
        """Return the next payloads that precede the splits and the seal, or nothing if all of those are decided.

        The group's own log comes first, then the logs of the children that it creates again, and then enough empty
        entries for each child to start above all slots that survivors have for it.
        """
        pages = await self._read_pages(self._planned.shard, slot)
        # A lost node may have sent entries since the plan was made. This node's log is left out, because the rebuild
        # itself extends it.
        peer_pages = [page for node, page in zip(self._survivors, pages, strict=True) if node.id != self._own.id]
        end_slot = max([self._planned.last_slot, *(page.last_slot for page in peer_pages)])
        if slot <= end_slot:
            return self._entries.adopted(pages, slot, _covered(pages, end_slot), is_own_log=True)

        # Each child's slots after `after_slot` are appended to this log. `end_slot` is the slot that they follow here.
        for child in self._children.values():
            child_slot = child.after_slot + (slot - end_slot)
            if child_slot <= child.last_slot:
                pages = await self._read_pages(child.shard, child_slot)
                return self._entries.adopted(pages, child_slot, _covered(pages, child.last_slot), is_own_log=False)
            end_slot += child.last_slot - child.after_slot

        # Empty entries fill this log up to the last slot of every child. A negative count gives no entries.
        missing_slots = max((child.last_slot + 1 - slot for child in self._children.values()), default=0)
        return [self._entries.empty()] * min(missing_slots, PAGE_SLOTS)

    async def _prepare_splits_and_seal(self, hosted: HostedGroup) -> list[bytes]:
        """Return the splits that have not been repeated yet, and the seal.

        This also truncates the log of each child that those splits create again.
        """
        splits = [split for split in self._planned.missed_splits if hosted.group.machine.key_range.has(split.start)]
        for split in splits:
            child = self._children.get(split.shard)
            if child is not None:  # Its entries are now in this group's log.
                await self._replicas.driver.truncate_and_wait(child.shard, child.last_slot)
        repeated = (self._entries.split(split, creates_child=split.shard in self._children) for split in splits)
        return [*repeated, self._entries.seal()]

    async def _read_pages(self, group: int, first: int) -> list[LogPage]:
        """Return a page from every survivor. Each page also proves that its sender is frozen."""
        return [await self._nodes.read_log(node, self._plan.id, group, first) for node in self._survivors]

    async def _start_empty(self) -> None:
        """Give the replica a store without keys, from which it continues like any other copy."""
        planned = self._planned
        await self._replicas.add(planned.shard, epoch=0, base=planned.after_slot)
        hosted = self._replicas.hosted[planned.shard]
        slot = max(planned.after_slot, hosted.group.applier.base)  # Opening a tombstone can truncate it further.

        await hosted.rebuilder.install_image(self._empty_image(slot), slot)

    def _empty_image(self, slot: int) -> bytes:
        """Build a store in memory that has applied `slot`, and has the planned key range but no keys."""
        planned = self._planned
        factory = MemoryFactory()
        store = Store.open(factory, Owner(f"{self._replicas.cluster:016x}", self._own.name, planned.shard))
        try:
            machine = Machine(store, EMPTY_STATE._replace(applied_slot=slot - 1), group=planned.shard)
            machine.apply(slot, self._entries.empty())
            machine.start_empty(planned.start, planned.end, self._plan.token_floor)
            delta = machine.begin_flush()
            assert delta is not None
            store.write(delta)
            return factory.serialize()
        finally:
            store.close()


def _covered(pages: list[LogPage], last: int) -> int:
    """Return the highest slot up to `last` that all pages cover."""
    return min(last, *(page.through_slot for page in pages))
