"""Estimates the expiry of the keys whose leases ended between a cut and the listing of the leases.

A cut is the state of the cluster that a backup records. The backup lists the cluster's leases only after it has taken
the cut, so a lease that ends in between is *unlisted*, although rows of the cut refer to it.

The cluster keeps no history of leases, and every put with a TTL ends the key's previous lease. The expiry that such a
key had at the cut is therefore lost. The best substitute is the expiry that the key has now, because a restore then
deletes no key earlier than the cluster would. A second listing would miss a busy key again, so the TTL of each key is
read instead, which works with every release that has backups.
"""

from collections.abc import Sequence
from functools import partial

from ostraka._protocol.scatter import scatter
from ostraka.backup._cuts import NewBackupNeeded
from ostraka.backup._pages import check_cluster
from ostraka.backup._source import Source
from ostraka.backup._writer import BackupWriter, CutWriter
from ostraka.backup.job import EstimatedExpiries, Job
from ostraka.backup.model import TTL_MS_MAX, Lease
from ostraka.errors import OstrakaError
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import TtlRequest, TtlResponse


async def estimate_expiries(
    job: Job,
    writer: BackupWriter | CutWriter,
    source: Source,
    *,
    cut_monotonic_s: float,
    cut_unix_ms: int,
    is_best_effort: bool = False,
) -> EstimatedExpiries:
    """Extend each lease that was not listed to the latest current expiry of its keys. The writer must have all rows.

    Args:
        cut_monotonic_s: The time of the cut on the client's monotonic clock.
        cut_unix_ms: The Unix time that the backup records for the cut.
        is_best_effort: Do not retry a failed read, and treat all remaining keys as permanent after it.
    """
    await job.access_file(partial(writer.find_unlisted, cut_unix_ms))

    reader = _TtlReader(job, source, is_best_effort=is_best_effort)
    deleted_keys = 0
    expiring_keys = 0
    permanent_keys = 0
    after = b""
    while page := writer.unlisted_keys(after):
        keys = [key for key, _ in page]
        after = keys[-1]
        responses = await reader.read(keys)

        # A restore counts the remaining time from the cut.
        elapsed_ms = int(1000 * (job.core.clock.now() - cut_monotonic_s))
        leases = []
        for (_, lease), response in zip(page, responses, strict=True):
            if not response.exists:
                deleted_keys += 1
            elif response.lease:
                expiring_keys += 1
                remaining_ms = min(response.remaining_ms + elapsed_ms, TTL_MS_MAX)
                leases.append(_extension(lease, remaining_ms))
            else:
                # The row must keep its lease, because the replicas confirm the hash of the rows at the cut. The
                # longest TTL is the closest substitute for no expiry.
                permanent_keys += 1
                leases.append(_extension(lease, TTL_MS_MAX))
        writer.add_leases(leases)

    return EstimatedExpiries(current=expiring_keys, longest=permanent_keys, deleted=deleted_keys)


class _TtlReader:
    """Reads the current TTLs of keys."""

    def __init__(self, job: Job, source: Source, *, is_best_effort: bool) -> None:
        self._job = job
        self._source = source
        self._is_best_effort = is_best_effort
        self._has_failed = False

    async def read(self, keys: Sequence[bytes]) -> list[TtlResponse]:
        """Return a response for each key. A best-effort reader reports a key that it cannot read as permanent."""
        read_all = partial(_read_ttls, self._job, self._source, keys)
        if not self._is_best_effort:
            return await self._job.retry(read_all)

        if not self._has_failed:
            try:
                return await read_all()
            except OstrakaError, NewBackupNeeded:
                self._has_failed = True
        return [TtlResponse(exists=True)] * len(keys)


def _extension(lease: int, remaining_ms: int) -> Lease:
    """Return a record that extends a lease to at least `remaining_ms`.

    Of the records with one id, the writer keeps the longest remaining time (`lease_versions.stage`). It keeps `of_key`
    only if all of them have it, so True leaves that flag as it is.
    """
    return Lease(lease, ttl_ms=remaining_ms, remaining_ms=remaining_ms, of_key=True)


async def _read_ttls(job: Job, source: Source, keys: Sequence[bytes]) -> list[TtlResponse]:
    async def read(key: bytes) -> TtlResponse:
        reply = await job.core.query(Command(ttl=TtlRequest(key=key)), key)
        check_cluster(reply.ttl.header, source)
        return reply.ttl

    return await scatter(read, lambda: keys)
