"""Bugs in the deletion of replicas and in splits on nodes that lack a shard. `deletions.py` exposes each one."""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from unittest.mock import patch

from ostraka_server.replica.disk.log import AcceptorLog, RecoveredGroup
from ostraka_server.rules.machine import ChildShard
from ostraka_server.services.hosting import child_shards, replicas, tombstones
from ostraka_server.services.hosting.assignments import Assignments
from ostraka_server.services.hosting.child_shards import POLL_S, ChildShards
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.mover import Mover
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.wire.membership_pb2 import Notice
from tests.simulation.mutants.mutant import Patches

type Release = Callable[[], Notice | None]


def deleted_at_the_seal() -> Patches:
    """A replica is deleted once any replica reports a later epoch, even if that epoch has decided nothing."""
    original = Assignments.releases

    def releases(self: Assignments, notice: Notice, promised_epoch: int) -> bool:
        return original(
            self, Notice(group=notice.group, epoch=notice.epoch, voters=notice.voters, serving=True), promised_epoch
        )

    return [patch.object(Assignments, "releases", releases)]


def store_removed_first() -> Patches:
    """The store of a deleted replica is removed before its tombstone is durable."""
    original = Replicas.delete

    async def delete(self: Replicas, hosted: HostedGroup, release: Release) -> None:
        use_log = self.driver.use_log

        async def after_the_store(work: Callable[[], object]) -> object:
            await hosted.remove_files()
            return await use_log(work)

        with patch.object(self.driver, "use_log", after_the_store):
            await original(self, hosted, release)

    return [patch.object(Replicas, "delete", delete)]


def tombstone_without_promise() -> Patches:
    """A tombstone keeps the promise that the replica had, which allows it to vote again in its old epoch."""

    def skip_to(log: AcceptorLog, group: int, epoch: int, base: int) -> RecoveredGroup:
        return tombstones.skip_to(log, group, 0, base)

    return [patch.object(replicas, "skip_to", skip_to)]


def tombstone_truncates_too_far() -> Patches:
    """A tombstone drops a whole window of slots after the decided ones, and thereby marks them as decided."""

    def skip_to(log: AcceptorLog, group: int, epoch: int, base: int) -> RecoveredGroup:
        has_replica = log.state(group).decided_through > 0
        return tombstones.skip_to(log, group, epoch, base + 64 * has_replica)

    return [patch.object(replicas, "skip_to", skip_to)]


def late_split_revives_child() -> Patches:
    """A parent that applies a split again creates the child from its own store, although the child has a tombstone."""
    original = Replicas._host

    async def host(self: Replicas, child: ChildShard) -> HostedGroup | None:
        await self.add(child.group, 0, child.slot)
        return await original(self, child)

    return [
        patch.object(Replicas, "_host", host),
        patch.object(child_shards, "_can_start_from_parent", lambda child, split: True),
    ]


def snapshot_waits_for_deleted_child() -> Patches:
    """A parent's snapshot is installed only once every child has a store on this node, even a deleted one."""

    async def await_stores(self: ChildShards, splits: Iterable[ChildShard]) -> None:
        for split in splits:
            while (child := await self._host(split)) is None or not child.has_own_store:
                await self._clock.sleep(POLL_S)

    return [patch.object(ChildShards, "await_stores", await_stores)]


def parent_deleted_under_child() -> Patches:
    """A parent is deleted while a child shard on the same node still uses its store."""
    original = Replicas.delete

    async def delete(self: Replicas, hosted: HostedGroup, release: Release) -> None:
        with patch.object(hosted.flusher, "idle", nullcontext):
            await original(self, hosted, release)

    return [patch.object(Replicas, "delete", delete)]


def moved_child_blocks_seal() -> Patches:
    """A parent waits for its voters to have a store of a child that has since moved away from them."""
    return [patch.object(Mover, "_has_moved", lambda self, child, parent: False)]
