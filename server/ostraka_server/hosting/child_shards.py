"""A shard that was split off gets its replica on this node, and the state that it begins with.

Rule 1. The log knows where the new group's entries begin before its replica promises anything.
Rule 2. A replica without state is like one whose store is lost: it votes, and does not lead. It is no empty shard.
Rule 3. The state after the split is that of the parent's replica here, whose store holds it until the new shard has a
store of its own, durably. Until then the new shard is served over the parent's: nobody waits for the copy. Nothing
of it is flushed before, not even by a node that stops.
Rule 4. A snapshot of the parent from the split on is installed only once the new shard has its store here. It would
replace what the shard could still be made of, and others may have lost that.
Rule 5. A replica that has a store of its own is left as it is, however often the split is applied.
Rule 6. The parent's store keeps the new shard's rows until it has gone beyond the split. After a restart there, the
shard is begun from it again if its own store is lost.

Left out, each of them loses or repeats writes in some order of events: `tests/simulation/mutants` has some as bugs.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable

from ostraka.clock import Clock
from ostraka_server.disk.store import DamagedStore, StoreError
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.logging_setup import fields
from ostraka_server.machine import ChildShard

AGAIN_S = 1.0
"""Between two tries to copy a store."""

LOOK_S = 0.1
"""Who waits for a store looks this often whether it is there."""

STAND_S = 0.025
STANDS = 40
"""The parent's leader asks for the new shard's votes this often, and so many times; then an election timeout decides.
The others have not applied the split when it asks first."""

log = logging.getLogger("ostraka.group")


class Births:
    """One node's."""

    def __init__(self, host: Callable[[ChildShard], Awaitable[HostedGroup]], clock: Clock) -> None:
        """`host` opens the replica of a shard, if that is not there yet (rule 1)."""
        self._host = host
        self._clock = clock
        self.uncopied: set[HostedGroup] = set()
        """New shards whose copy has failed, mostly for want of space. Neither they nor their parents are flushed, so
        both stop applying sooner or later: this node had better not lead."""

    async def begin(self, parent: HostedGroup) -> None:
        """The parent's replica stands behind a split."""
        birth = parent.group.machine.key_range.children[-1]
        async with parent.flusher.standing() as is_whole:
            is_there = is_whole and parent.group.applier.stored_split == birth  # a snapshot may have replaced it
            child = await self._host(birth)
            async with child.flusher.idle():  # by then a snapshot may have been installed
                if is_there and child.group.lost and child.group.applier.base <= birth.slot:
                    try:
                        child.begin(parent)
                        log.info(
                            "new shard started after a split", extra=fields(group=birth.group, parent=parent.group.id)
                        )
                        await self._settle(parent, child)
                    except DamagedStore as damage:
                        for hosted in (parent, child):
                            hosted.group.applier.damaged(damage)
                    self.uncopied.discard(child)
        parent.flusher.hurry()  # then the new shard's rows may go (rule 6)

    async def stand(self, parent: HostedGroup, birth: ChildShard) -> None:
        """Have the new shard led from here, at once, where this node leads the parent."""
        if parent.group.leads:
            child = (await self._host(birth)).group
            for _ in range(STANDS):
                if child.replica.leader is not None:
                    return
                child.stand()
                await self._clock.sleep(STAND_S)

    async def await_stores(self, births: Iterable[ChildShard]) -> None:
        """Return once each of these shards has a store of its own here."""
        for birth in births:
            child = await self._host(birth)
            while not child.is_settled:
                await self._clock.sleep(LOOK_S)

    async def _settle(self, parent: HostedGroup, child: HostedGroup) -> None:
        """Copy the parent's store, however long it takes. Raises DamagedStore."""
        while True:
            try:
                return await child.settle(parent)
            except DamagedStore:
                raise
            except (StoreError, OSError) as error:
                log.warning(
                    "cannot create the store of a new shard, retrying: check this node's disk",
                    extra=fields(group=child.group.id, why=str(error)),
                )
                self.uncopied.add(child)
            await self._clock.sleep(AGAIN_S)
