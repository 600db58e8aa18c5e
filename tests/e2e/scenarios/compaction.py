"""Compacts a million revisions under load. Requests must not stall, and the disk space must be reclaimed."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from time import perf_counter

from ostraka.aio import Client
from tests.e2e.checkers.findings import Findings
from tests.e2e.harness import GROUP, Cluster, configured, until
from tests.e2e.workloads.external_load import load

KEYS = "--keys=10000"
FULL_LOAD = ("--mix=put", "--callers=500", "--processes=2", "--seconds=10", KEYS)
LIGHT_LOAD = ("--mix=put", "--rate=500", "--callers=500", KEYS)
"""A put rate far below the cluster's capacity."""
BASELINE_SECONDS, COMPACTING_SECONDS = 10, 30
SLOWDOWN_MAX = 5.0
REMAINING_SHARE_MAX = 0.25
"""The share of the file that may remain. Most of it was history, but some free space is kept for reuse."""
RECLAIMED_SECONDS_MAX = 300.0


async def compacts_under_load(directory: Path, revisions: int) -> dict[str, object]:
    """Compact `revisions` revisions, and return figures.

    Raises AssertionError if puts slow down too much or the space is not reclaimed.
    """
    with _keeping_all_history(directory) as cluster:
        cluster.start()
        async with cluster.client() as client:
            await cluster.until_ready(client)
            return await _compact(cluster, client, revisions)


@contextmanager
def _keeping_all_history(directory: Path) -> Iterator[Cluster]:
    """Configure a cluster with automatic compaction disabled."""
    with configured(directory, settings="[history]\nage_ms = 0\nrevisions = 0\n") as cluster:
        yield cluster


async def _compact(cluster: Cluster, client: Client, revisions: int) -> dict[str, object]:
    findings = Findings()
    while await _revision(client) < revisions:
        await load(cluster, *FULL_LOAD)
    full = _store_bytes(cluster)
    baseline = await load(cluster, *LIGHT_LOAD, f"--seconds={BASELINE_SECONDS}")
    compacted, began = await _revision(client), perf_counter()

    async def reclaimed() -> bool:
        return _store_bytes(cluster) < REMAINING_SHARE_MAX * full

    async def reclaim() -> float:
        await client.compact(compacted)
        await until(reclaimed, "the space of the history is reclaimed", RECLAIMED_SECONDS_MAX)
        return perf_counter() - began

    during, seconds = await asyncio.gather(load(cluster, *LIGHT_LOAD, f"--seconds={COMPACTING_SECONDS}"), reclaim())
    findings.figures = {
        "revisions compacted": compacted,
        "MiB of all stores, before and after": [round(each / 2**20) for each in (full, _store_bytes(cluster))],
        "reclaimed after s": round(seconds),
        "p99 ms of puts, alone and meanwhile": [round(each.p99_ms, 1) for each in (baseline, during)],
    }
    findings.require(
        during.p99_ms < SLOWDOWN_MAX * baseline.p99_ms, f"puts were at least {SLOWDOWN_MAX:.0f} times as slow"
    )
    return findings.checked_figures()


async def _revision(client: Client) -> int:
    return (await client.put("revision", "")).revision


def _store_bytes(cluster: Cluster) -> int:
    return sum(file.stat().st_size for file in cluster.directory.rglob(f"group-{GROUP}.db"))
