"""Creates a backup file: a consistent one from a cluster, or a stale one from a single node.

Example:
    async with ostraka.aio.Client("db1:7401") as client:
        result = await create_backup(client, "shop.db")
        print(result.cut.keys, "keys")
"""

import os
from collections.abc import Sequence
from functools import partial
from typing import Final

from ostraka._core.state.base import core_of
from ostraka._protocol import row_hash
from ostraka._protocol.row_hash import RowFields
from ostraka._util import presence
from ostraka.backup._cuts import (
    Cuts,
    FirstCutConfirmer,
    TakenCut,
    copy_lease_pages,
    copy_leases,
    meta_of,
    name_of,
)
from ostraka.backup._export import Export
from ostraka.backup._pages import copy_rows
from ostraka.backup._source import Source, describe, describe_node, node_leases, node_rows
from ostraka.backup._unlisted import estimate_expiries
from ostraka.backup._writer import BackupWriter
from ostraka.backup.errors import BackupDamaged
from ostraka.backup.job import BackupRejected, Job, Observer, Result, RunBlocking, in_thread, record
from ostraka.backup.model import Shard
from ostraka.backup.reader import BackupReader
from ostraka.errors import Compacted, OstrakaError
lazy from ostraka.aio import Client

__all__ = ["create_backup", "create_stale_backup"]

_UNVERIFIED: Final = "the new backup"
"""The name of a backup in the messages of its verification, before it has its final name."""


async def create_backup(
    client: Client,
    path: str | os.PathLike[str],
    *,
    overwrite: bool = False,
    should_verify: bool = True,
    should_record: bool = True,
    should_confirm: bool = True,
    observer: Observer | None = None,
    run_blocking: RunBlocking = in_thread,
) -> Result:
    """Write a consistent backup of a cluster. The file is either replaced by a complete backup or left unchanged.

    Args:
        overwrite: Replace the file even if the new backup does not supersede it.
        should_verify: Verify the new backup before it replaces the file and counts for the last-backup metric.
        should_record: If false, do not update the last-backup metric. Call `record` once the file is stored safely.
        should_confirm: If false, do not compare the rows with the replicas. The cut's `confirmation` has the result.
        observer: Receives the progress.

    Raises:
        Retryable: The cluster was unavailable at the start, or for 60 seconds afterwards.
        Compacted: The cut was compacted manually, or after its hold could not be renewed.
        BackupRejected: The file is a backup that is damaged, belongs to another cluster, predates a recovery or has
            more than one cut; or the cluster was replaced or recovered meanwhile; or the replicas contradict the rows.
        BackupFileError: The file cannot be written, or it exists and is not a backup.
    """
    job = Job(client, observer or Observer(), run_blocking)
    with BackupWriter(path, overwrite=overwrite) as writer:
        source = await describe(client)
        meta = meta_of(source)
        check = partial(_check_replaceable, path, source, overwrite=overwrite, is_stale=False)
        await run_blocking(check)

        async with Cuts(job) as cuts:
            taken = await cuts.take(meta)

            # The leases come before the rows, so that few of them end between the cut and their listing.
            await copy_leases(job, taken, writer.add_leases)
            confirmer = await FirstCutConfirmer.begin(job, taken) if should_confirm else None

            try:
                await _copy(job, taken, writer, confirmer)
            except Compacted as error:
                error.add_note("the backup's cut was compacted before it was read completely; create the backup again")
                raise

            source = taken.source
            estimated = await estimate_expiries(
                job, writer, source, cut_monotonic_s=taken.taken_at, cut_unix_ms=source.time_ms
            )
            compare_with_replicas = None if confirmer is None else await confirmer.finish()
            commit = partial(
                writer.commit,
                time_ms=source.time_ms,
                shards=taken.shards,
                meta=meta,
                settings=source.settings,
                confirm=compare_with_replicas,
                verify=job.verifier(_UNVERIFIED) if should_verify else None,
                before_replacing=check,
            )
            cut = await job.access_file(commit)
            cuts.release_before(taken)

    result = Result(cut, source, estimated=estimated)
    return await record(client, result) if should_record else result


async def _copy(job: Job, taken: TakenCut, writer: BackupWriter, confirmer: FirstCutConfirmer | None) -> None:
    """Write the rows of a cut. The ranges that cannot be exported in storage order are read in key order."""
    if confirmer is None:  # An export relies on the row sums that the confirmer has collected from the replicas.
        await copy_rows(job, taken, writer.add_rows)
        return

    exported = []
    for replica in confirmer.summed_replicas():
        for part in await Export(job, replica, writer.directory).run(writer.add_rows):
            confirmer.add_sum(row_hash.decode(part.hash))
            exported.append((part.start, part.end))

    def add_rows(rows: list[RowFields]) -> None:
        writer.add_rows(rows)
        confirmer.add(rows)

    await copy_rows(job, taken, add_rows, without=exported)


async def create_stale_backup(
    client: Client,
    endpoints: Sequence[str],
    path: str | os.PathLike[str],
    *,
    overwrite: bool = False,
    should_verify: bool = True,
    observer: Observer | None = None,
    run_blocking: RunBlocking = in_thread,
) -> Result:
    """Write what one node has, without a quorum. The node is the first of `endpoints` that responds.

    The backup may lack acknowledged writes, parts of transactions, and the shards in the cut's `missing`. It cannot be
    updated, and does not count for the last-backup metric.

    Args:
        overwrite: Replace the file even if it is not a stale backup of this node.
        should_verify: Verify the new backup before it replaces the file.
        observer: Receives the progress.

    Raises:
        OstrakaError: No node responded, or the node failed while it was being read.
        BackupRejected: The node has no replicas, or the file is a backup that this one would not supersede.
        BackupFileError: The file cannot be written, or it exists and is not a backup.
    """
    job = Job(client, observer or Observer(), run_blocking)
    with BackupWriter(path, overwrite=overwrite) as writer:
        endpoint, source = await _first_responding(client, endpoints)
        taken_at = core_of(client).clock.now()
        if not source.shards:
            raise BackupRejected(f"node {source.node} has no replica of any shard; pass the endpoint of another node")
        check = partial(_check_replaceable, path, source, overwrite=overwrite, is_stale=True)
        await run_blocking(check)

        await copy_lease_pages(client, node_leases(client, endpoint, source), taken_at, writer.add_leases)
        async for page in node_rows(client, endpoint, source):
            writer.add_rows(page)
            job.observer.advance(len(page))

        estimated = await estimate_expiries(
            job, writer, source, cut_monotonic_s=taken_at, cut_unix_ms=source.time_ms, is_best_effort=True
        )
        commit = partial(
            writer.commit,
            time_ms=source.time_ms,
            shards=[Shard(shard.start, shard.revision, shard.generation, shard.token_base) for shard in source.shards],
            meta={**meta_of(source), "node": source.node},
            settings=source.settings,
            consistent=False,
            missing=source.missing,
            verify=job.verifier(_UNVERIFIED) if should_verify else None,
            before_replacing=check,
        )
        return Result(await job.access_file(commit), source, estimated=estimated)


async def _first_responding(client: Client, endpoints: Sequence[str]) -> tuple[str, Source]:
    errors = list[OstrakaError]()
    for endpoint in endpoints:
        try:
            return endpoint, await describe_node(client, endpoint)
        except OstrakaError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    raise ValueError("endpoints is empty: pass the address of a node")


def _check_replaceable(path: str | os.PathLike[str], source: Source, *, overwrite: bool, is_stale: bool) -> None:
    """Raise BackupRejected if the file is a backup that the new one would not supersede.

    After a disaster, that file may be the only copy of the data, and a scheduled backup of a new or recovered cluster
    must not destroy it. The check is repeated before the rename, because another process may have changed the file.
    """
    if overwrite or not presence.exists(path) or os.path.getsize(path) == 0:
        return

    remedy = "choose another file name, or pass --overwrite to replace it"
    try:
        with BackupReader(path) as existing:
            meta = existing.meta
            latest = existing.latest
    except BackupDamaged as error:
        raise BackupRejected(f"{path} is a damaged backup, which may still have useful data; {remedy}") from error

    if meta.get("cluster_id") != source.cluster_id:
        raise BackupRejected(f"{path} is a backup of {name_of(meta)}, not of {name_of(meta_of(source))}; {remedy}")
    if meta.get("recoveries") != str(source.recoveries):
        raise BackupRejected(f"{path} may have data that the cluster has lost through `ostraka recover`; {remedy}")
    if is_stale and latest.consistent:
        raise BackupRejected(f"{path} is a consistent backup, which may have data that a stale one lacks; {remedy}")
    node = meta.get("node")
    if is_stale and node != source.node:
        raise BackupRejected(f"{path} is a stale backup of node {node}, which may have other data; {remedy}")
    if latest.number > 1:
        raise BackupRejected(f"{path} has {latest.number:,} cuts, which a new backup would discard; {remedy}")
