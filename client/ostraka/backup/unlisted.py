"""Estimates the expiry of the keys whose leases ended between a cut and the listing of the leases.

The cluster keeps no history of leases, and every put with a TTL ends the key's previous lease. The expiry that such a
key had at the cut is therefore lost. The best substitute is the expiry that the key has now, because a restore then
deletes no key earlier than the cluster would. A second listing would miss a busy key again, so the TTL of each key is
read instead, which works with every release that has backups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

from ostraka._calls.scatter import scatter
from ostraka.backup.cuts import NewBackupNeeded
from ostraka.backup.job import EstimatedExpiries, Job
from ostraka.backup.model import TTL_MS_MAX, Lease
from ostraka.backup.pages import check_cluster
from ostraka.backup.source import Source
from ostraka.backup.writer import BackupWriter, CutWriter
from ostraka.errors import OstrakaError
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import TtlRequest, TtlResponse


async def estimate_expiries(
    job: Job, writer: BackupWriter | CutWriter, source: Source, taken_at: float, *, time_ms: int, is_stale: bool = False
) -> EstimatedExpiries:
    """Extend each lease that was not listed to the latest current expiry of its keys. The writer must have all rows.

    Args:
        taken_at: The time of the cut on the client's monotonic clock.
        time_ms: The Unix time that the cut will have.
        is_stale: Do not require a quorum. After the first failure, the remaining keys count as permanent.
    """
    await job.access_file(partial(writer.find_unlisted, time_ms))

    counts = Counter[str]()
    is_reachable = True
    after = b""
    while page := writer.unlisted_keys(after):
        keys = [key for key, _ in page]
        after = keys[-1]

        read = partial(_read_ttls, job, source, keys)
        responses = [TtlResponse(exists=True)] * len(keys)  # A key that cannot be read counts as permanent.
        if not is_stale:
            responses = await job.retry(read)
        elif is_reachable:
            try:
                responses = await read()
            except (OstrakaError, NewBackupNeeded):
                is_reachable = False

        # A restore counts the remaining time from the cut.
        elapsed_ms = int(1000 * (job.core.clock.now() - taken_at))
        leases = []
        for (_, lease), response in zip(page, responses, strict=True):
            if not response.exists:
                counts["deleted"] += 1
            elif response.lease:
                counts["current"] += 1
                remaining_ms = min(response.remaining_ms + elapsed_ms, TTL_MS_MAX)
                leases.append(_extension(lease, remaining_ms))
            else:
                # The row must keep its lease, because the replicas confirm the hash of the rows at the cut.
                counts["longest"] += 1
                leases.append(_extension(lease, TTL_MS_MAX))
        writer.add_leases(leases)

    return EstimatedExpiries(**counts)


def _extension(lease: int, remaining_ms: int) -> Lease:
    """Return a copy of a lease that can only raise its time when the writer merges it, and changes nothing else."""
    return Lease(lease, remaining_ms, remaining_ms, of_key=True)


async def _read_ttls(job: Job, source: Source, keys: Sequence[bytes]) -> list[TtlResponse]:
    async def read(key: bytes) -> TtlResponse:
        reply = await job.core.query(Command(ttl=TtlRequest(key=key)), key)
        check_cluster(reply.ttl.header, source)
        return reply.ttl

    return await scatter(read, lambda: keys)
