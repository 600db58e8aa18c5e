"""Takes cuts of one cluster under a compaction hold, each with its time, token parameters and leases.

A *cut* is a position, one revision for each shard, whose state a backup records. A *hold* keeps the history from that
position on from being compacted (`_hold.py`).
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Final, Self

from ostraka._core.state.base import core_of
from ostraka._protocol import row_hash, row_sum
from ostraka._protocol.position import Position
from ostraka._protocol.row_hash import RowFields
from ostraka._util.public import public
from ostraka.backup import _source as sources
from ostraka.backup._confirmation import HashedReplica, ReplicaHashes, ask_replicas
from ostraka.backup._hold import RELEASE_TIMEOUT_S
from ostraka.backup._source import Hold, LeaseFields, Source
from ostraka.backup.job import BackupRejected, Job
from ostraka.backup.model import Confirmation, Lease, Shard
from ostraka.v1.backup_pb2 import HoldRequest
from ostraka.v1.exchange_pb2 import Command
lazy from ostraka.aio import Client

HANDOVER_HOLD: Final = 1
"""The id of the hold that a command leaves behind. All commands share it, so that such holds cannot accumulate."""


@public("ostraka.backup.update")
class NewBackupNeeded(BackupRejected):
    """The cluster's history does not continue the backup, or the cut that was being read."""

    def __str__(self) -> str:
        # The first argument is the problem, and any others are advice.
        return ". ".join([*self.args, "A new backup is needed: run `ostraka backup create` with a new file name."])


@dataclass(frozen=True, slots=True)
class TakenCut:
    """A cut that has been taken, but not read yet."""

    position: Position
    source: Source
    """The cluster just after the cut. Its time is that of the cut."""
    taken_at: float
    """The time of the cut on the client's monotonic clock."""

    @property
    def shards(self) -> list[Shard]:
        """The shards. If one has split since the cut, both halves have the revision of the parent."""
        return [
            Shard(shard.start, self.position.revision_of(shard.start), shard.generation, shard.token_base)
            for shard in self.source.shards
        ]


class Cuts:
    """An asynchronous context manager that takes cuts. From the first cut on, it holds the history after `since`.

    If `since` is None, it holds the first cut. At the end it leaves a hold on the latest durable cut, which expires
    after 60 s. An update that starts by then finds no gap, however short the history is. Under load, the history after
    a cut is usually beyond its limit when `create` ends, and would be compacted before `--follow` has started.
    """

    def __init__(self, job: Job, since: Position | None = None) -> None:
        self._job = job
        self._durable = since
        """The latest cut in the file, or None until a new backup has its first one."""
        self._hold: Hold | None = None
        self._resources = AsyncExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        async with self._resources:
            if self._hold is not None and self._durable is not None:
                requests = (self._hand_over(part.start, part.revision) for part in self._durable.wire.parts)
                await asyncio.gather(*requests, return_exceptions=True)

    async def take(self, meta: Mapping[str, str]) -> TakenCut:
        """Take a cut. Raises NewBackupNeeded unless the cluster still has the identity that `meta` describes."""
        cut = await self._job.retry(self._take)
        check_identity(meta, cut.source)
        return cut

    async def hold(self) -> None:
        """Start to hold the history now, before slow work that precedes the first cut."""
        if self._hold is None:
            await self._job.retry(self._take)  # The first cut places the hold. The cut itself is not needed.

    def release_before(self, cut: TakenCut) -> None:
        """Move the hold forward to a cut that is durable."""
        assert self._hold is not None, "the cut must come from `take`"
        self._hold.advance(cut.position)
        self._durable = cut.position

    async def _hand_over(self, key: bytes, revision: int) -> None:
        """Place `HANDOVER_HOLD`, which outlasts this command, in the shard of `key`."""
        command = Command(hold=HoldRequest(key=key, hold=HANDOVER_HOLD, revision=revision))
        await self._job.core.query(command, key, RELEASE_TIMEOUT_S)

    async def _take(self) -> TakenCut:
        """Make one attempt. A retry takes a new cut, so that no outage separates a cut from its recorded time."""
        client = self._job.client
        if self._hold is None:
            self._hold = await self._resources.enter_async_context(sources.held_cut(client, self._durable))
            position = self._hold.cut
        else:
            position = await self._hold.next_cut()

        # The cut's time comes from a node, because clients run on arbitrary machines, and a restore derives revisions
        # and tokens from the time since the cut.
        taken_at = core_of(client).clock.now()
        return TakenCut(position, await sources.describe(client), taken_at)


def meta_of(source: Source) -> dict[str, str]:
    """Return the identity of a cluster, as a backup stores it."""
    return {"cluster_id": source.cluster_id, "cluster_name": source.cluster_name, "recoveries": str(source.recoveries)}


def check_identity(meta: Mapping[str, str], source: Source) -> None:
    """Raise NewBackupNeeded unless `source` is the cluster that `meta` describes, and was not recovered since."""
    if meta.get("cluster_id") != source.cluster_id:
        raise NewBackupNeeded(
            f"the backup belongs to {name_of(meta)}, but the endpoints lead to {name_of(meta_of(source))}. Check the "
            "endpoints. A cluster that was restored or formed again is another cluster, even if it has the same name"
        )

    # This applies even if the latest cut lies in the history that a recovery has kept. A recovery can apply
    # transactions partly, and the lost nodes may still serve another history under the same cluster id.
    if meta.get("recoveries") != str(source.recoveries):
        raise NewBackupNeeded("`ostraka recover` has changed the cluster's history since the backup was started")


def name_of(meta: Mapping[str, str]) -> str:
    """Return the name and the id of a cluster, formatted for a message."""
    return f"cluster {meta.get('cluster_name', '')!r} (id {meta.get('cluster_id', 'unknown')})"


async def prepare_confirmation(job: Job, cut: TakenCut) -> Callable[[int], Confirmation]:
    """Let the replicas hash their rows at a cut. Return the function that compares the cut's row hash with theirs."""
    hashes = await job.retry(lambda: ask_replicas(job.client, cut.position))
    return hashes.confirm


class FirstCutConfirmer:
    """Compares the first cut of a backup with the replicas by row sums, which are cheaper than row hashes.

    A row sum needs all rows of the cut, and the file does not record it, so an update cannot use it.
    """

    def __init__(self, job: Job, cut: TakenCut, replicas: ReplicaHashes) -> None:
        """Create the confirmer. Callers use `begin` instead."""
        self._job = job
        self._cut = cut
        self._replicas = replicas
        self._sum = 0
        """The sum of the rows that have been added so far."""

    @classmethod
    async def begin(cls, job: Job, cut: TakenCut) -> Self:
        """Let the replicas sum their rows before the copy, because each flush after the cut makes that slower."""
        return cls(job, cut, await job.retry(lambda: ask_replicas(job.client, cut.position, by_sums=True)))

    def summed_replicas(self) -> list[HashedReplica]:
        """Return the replicas whose row sums allow an export, at most one for each shard."""
        return [replica for replica in self._replicas.sources() if replica.address]

    def add_sum(self, total: int) -> None:
        """Include rows whose row sum the caller has computed."""
        self._sum = row_hash.combine(self._sum, total)

    def add(self, rows: Sequence[RowFields]) -> None:
        """Include a page of the cut's rows."""
        self.add_sum(row_sum.sum_rows(rows))

    async def finish(self) -> Callable[[int], Confirmation]:
        """Return the function that confirms the cut, like `prepare_confirmation`. Call this after the last page."""
        if self._replicas.differ_from(self._sum):
            # A row sum does not distinguish a damaged store, which must have no vote, from a diverged one. The
            # comparison is therefore repeated with row hashes before any replica is outvoted.
            return await prepare_confirmation(self._job, self._cut)

        # The replicas have returned row sums, so they are compared with `_sum` instead of the cut's row hash.
        return lambda _cut_hash: self._replicas.confirm(self._sum)


async def copy_leases(job: Job, cut: TakenCut, add: Callable[[list[Lease]], None]) -> None:
    """Pass all leases to `add` in pages. After a failure the listing starts again, so leases may be repeated."""
    await job.retry(lambda: copy_lease_pages(job.client, sources.leases(job.client), cut.taken_at, add))


async def copy_lease_pages(
    client: Client, pages: AsyncIterator[list[LeaseFields]], taken_at: float, add: Callable[[list[Lease]], None]
) -> None:
    """Pass pages of leases to `add`, with the remaining times that they had at the time `taken_at`."""
    async for page in pages:
        # The time since the cut is added, because a lease must not expire early after a restore.
        elapsed_ms = int(1000 * (core_of(client).clock.now() - taken_at))
        leases = [
            Lease(lease, ttl_ms, _remaining_ms_before(remaining_ms, ttl_ms, elapsed_ms), of_key, owner)
            for lease, ttl_ms, remaining_ms, of_key, owner in page
        ]
        add(leases)


def _remaining_ms_before(remaining_ms: int, ttl_ms: int, elapsed_ms: int) -> int:
    """Return the remaining time of a lease `elapsed_ms` ago. One that was renewed since then gets its full TTL."""
    was_extended = remaining_ms > ttl_ms
    if was_extended:
        return remaining_ms + elapsed_ms
    return min(remaining_ms + elapsed_ms, ttl_ms)
