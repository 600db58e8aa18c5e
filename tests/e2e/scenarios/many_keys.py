"""A cluster with a million keys keeps all of them through a crash, scrubs and overwrites, in bounded memory.

`bench/many_keys.py` measures how fast it does so.
"""

import asyncio
from pathlib import Path

from tests.e2e.checkers.findings import Findings
from tests.e2e.harness import Cluster, running, until
from tests.e2e.workloads.external_load import load, scan

PEAK_MIB_MAX = 400
SCRUB_SECONDS_MAX = 600.0
BACKGROUND = ("--mix=put=50,get=50", "--rate=500", "--callers=500", "--no-fill")
"""The background load during a scan, which is far below the cluster's capacity."""


async def holds_many_keys(directory: Path, keys: int, seconds: int = 40) -> dict[str, object]:
    """Fill a cluster with `keys` keys, overwrite them for `seconds`, and return figures.

    Raises AssertionError if a scan does not return every key, or if a node needs too much memory.
    """
    findings = Findings()
    async with running(directory) as cluster:
        await load(cluster, "--mix=get", f"--keys={keys}", "--callers=500", "--processes=2", "--seconds=0.1")
        _check_memory(cluster, findings, "filling")
        await _crash_and_recover(cluster)
        await scan(cluster, keys, 1.0)  # The puts below would hide a lost key.

        await load(cluster, "--mix=put", "--callers=100", f"--keys={keys}", f"--seconds={seconds}")
        background = load(cluster, *BACKGROUND, f"--keys={keys}", f"--seconds={seconds / 4}")
        await asyncio.gather(scan(cluster, keys, seconds / 4), background)
        _check_memory(cluster, findings, "all the rest")
    return findings.checked_figures()


def _check_memory(cluster: Cluster, findings: Findings, what: str) -> None:
    peaks = [member.peak_mib for member in cluster]
    findings.figures[f"peak MiB, {what}"] = peaks
    findings.require(max(peaks) < PEAK_MIB_MAX, f"{what} takes {PEAK_MIB_MAX} MiB or more")


async def _crash_and_recover(cluster: Cluster) -> None:
    async def is_scrubbed() -> bool:
        return not any(member.metric("ostraka_store_scrubbing") for member in cluster)

    cluster.kill()
    cluster.start()
    async with cluster.client() as client:
        await cluster.until_ready(client)
    await until(is_scrubbed, "the end of the scrubs", SCRUB_SECONDS_MAX)
