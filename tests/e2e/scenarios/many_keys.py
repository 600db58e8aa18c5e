"""Measures a cluster with a million keys: memory, startup time, put throughput, and latency during a full scan."""

from __future__ import annotations

import asyncio
from pathlib import Path
from statistics import median
from time import perf_counter

from tests.e2e.checkers.findings import Findings
from tests.e2e.harness import Cluster, running, until
from tests.e2e.workloads.external_load import load, scan

FEW_KEYS = 10_000
PEAK_MIB_MAX = 400
READY_SECONDS_MAX = 10.0
PUTS_SHARE_MIN = 0.7
PUT_ROUNDS = 5
PUTS = ("--mix=put", "--callers=100", "--seconds=8")
SCANNED_PER_S_MIN = 100_000
SLOWDOWN_MAX = 5.0
SCAN_SECONDS = 12.0
SCRUB_SECONDS_MAX = 600.0
BACKGROUND = ("--mix=put=50,get=50", "--rate=500", "--callers=500", "--seconds=10", "--no-fill")
"""The background load during a scan, which is far below the cluster's capacity."""


async def holds_many_keys(directory: Path, keys: int) -> dict[str, object]:
    """Fill a cluster with `keys` keys, and return figures. Raises AssertionError if a target is missed."""
    findings = Findings()
    async with running(directory / "many") as many, running(directory / "few") as few:
        for cluster, size in ((few, FEW_KEYS), (many, keys)):
            await load(cluster, "--mix=get", f"--keys={size}", "--callers=500", "--processes=2", "--seconds=0.1")
        _check_memory(many, findings, "filling")
        await _restart(many, findings)
        await _scan(many, keys, findings)
        await _put(many, keys, few, findings)
        _check_memory(many, findings, "all the rest")
    return findings.checked_figures()


def _check_memory(cluster: Cluster, findings: Findings, what: str) -> None:
    peaks = [member.peak_mib for member in cluster]
    findings.figures[f"peak MiB, {what}"] = peaks
    findings.require(max(peaks) < PEAK_MIB_MAX, f"{what} takes {PEAK_MIB_MAX} MiB or more")


async def _restart(cluster: Cluster, findings: Findings) -> None:
    cluster.kill()
    began = perf_counter()
    cluster.start()
    async with cluster.client() as client:
        await cluster.until_ready(client)
    seconds = perf_counter() - began
    findings.figures["ready after s"] = round(seconds, 1)
    findings.require(seconds < READY_SECONDS_MAX, f"ready after {READY_SECONDS_MAX:.0f} s or more")


async def _scan(cluster: Cluster, keys: int, findings: Findings) -> None:
    async def is_scrubbed() -> bool:
        return not any(member.metric("ostraka_store_scrubbing") for member in cluster)

    # The scrubs that follow a restart would raise the baseline, which would hide a slowdown during the scan.
    await until(is_scrubbed, "the end of the scrubs", SCRUB_SECONDS_MAX)

    baseline = await load(cluster, *BACKGROUND, f"--keys={keys}")
    rate, during = await asyncio.gather(scan(cluster, keys, SCAN_SECONDS), load(cluster, *BACKGROUND, f"--keys={keys}"))
    findings.figures["scanned keys/s"] = round(rate)
    findings.figures["p99 ms of others, alone and meanwhile"] = [round(each.p99_ms, 1) for each in (baseline, during)]
    findings.require(rate >= SCANNED_PER_S_MIN, f"fewer than {SCANNED_PER_S_MIN} keys/s scanned")
    findings.require(during.p99_ms < SLOWDOWN_MAX * baseline.p99_ms, f"requests were {SLOWDOWN_MAX:.0f} times as slow")


async def _put(many: Cluster, keys: int, few: Cluster, findings: Findings) -> None:
    """Compare the put rates. The runs alternate and the median ratio counts, because the machine may be busy."""
    shares = []
    for _ in range(PUT_ROUNDS):
        on_few = await load(few, *PUTS, f"--keys={FEW_KEYS}")
        on_many = await load(many, *PUTS, f"--keys={keys}")
        shares.append(on_many.operations_per_s / on_few.operations_per_s)
    findings.figures["puts, share of the rate on few keys"] = [round(share, 2) for share in shares]
    findings.require(median(shares) >= PUTS_SHARE_MIN, f"puts at less than {PUTS_SHARE_MIN} of the rate on few keys")
