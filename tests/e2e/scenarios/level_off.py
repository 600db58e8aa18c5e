"""Checks that memory, open files and disk use level off while all names keep changing and the data stays small.

The run consists of equal steps, so its course depends on the bytes written and not on the machine's speed. Each step
writes half a log segment, runs new clients, compacts the history, and measures every node.
"""

import asyncio
import sys
from collections import defaultdict
from contextlib import suppress
from math import inf
from pathlib import Path
from time import perf_counter

from ostraka.aio import Client
from ostraka_server.base.config.sections import Log, MiB
from tests.e2e.checkers.findings import Findings
from tests.e2e.checkers.plateau import Plateau, medians_of_thirds
from tests.e2e.harness import Cluster, running, until
from tests.e2e.member import Member
from tests.e2e.workloads.changing_names import use_and_discard

SHARDS = ("busy", "slow")
"""The prefix of each shard's keys."""
WRITERS = ("busy",) * 5 + ("slow",)
"""The slow shard has slightly too much in each segment for the log to copy it, so it keeps the most segments."""
VALUE = bytes(50_000)
VALUES_IN_FLIGHT = 8
TIMEOUT_S = 60.0

# These figures are from docs/operate/capacity.md and docs/reference/limits.md, which allows 30 MiB more memory.
MEMORY_MIB_MAX = 955
EXTRA_SEGMENTS = 2
WRITE_AHEAD_MIB = 128
HISTORY_FACTOR = 2.6


async def levels_off(directory: Path, *, steps: int, clients: int) -> dict[str, object]:
    """Run `steps` steps with `clients` new clients each, and return figures. The log is full after about 25 steps.

    The nodes have default settings. Raises AssertionError if a resource keeps growing, or exceeds the manual's figure.
    """
    log = Log()
    step_bytes = log.segment_bytes // 2
    plateaus = _plateaus(log, step_bytes)
    series: dict[tuple[str, str], list[float]] = defaultdict(list)
    findings = Findings()
    began = perf_counter()

    async with running(directory) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        await client.split(SHARDS[1])
        for step in range(1, steps + 1):
            await asyncio.gather(
                _write_and_delete(client, step, step_bytes),
                *(_run_new_client(cluster, step * clients + number) for number in range(clients)),
            )
            await client.compact(await client.position())

            for member in cluster:
                for name, value in _measure(member).items():
                    series[name, member.name].append(value)
            highest = (f"{name} {max(series[name, each.name][-1] for each in cluster):.0f}" for name in plateaus)
            sys.stderr.write(f"step {step}/{steps}, {perf_counter() - began:.0f} s: {', '.join(highest)}\n")

        async def is_empty() -> bool:
            return await client.count() == 0

        await until(is_empty, "all keys are deleted or have expired")

    findings.figures = {"MiB written": steps * step_bytes // MiB, "clients": steps * clients}
    findings.figures["limits"] = {name: round(each.limit) for name, each in plateaus.items() if each.limit < inf}
    for (name, node), samples in sorted(series.items()):
        thirds = [round(each) for each in medians_of_thirds(samples)]
        findings.figures[f"{name} of {node}"] = {"medians of thirds": thirds, "peak": round(max(samples))}
        problems = plateaus[name].problems(samples)
        findings.require(not problems, f"{name} of {node}: {'; '.join(problems)}")
    return findings.checked_figures()


def _plateaus(log: Log, step_bytes: int) -> dict[str, Plateau]:
    segment_mib = log.segment_bytes / MiB
    log_mib = (len(SHARDS) + 1) * log.retain_bytes / MiB + EXTRA_SEGMENTS * segment_mib

    # A store may still hold the history of the previous step, which it removes in the background.
    stores_mib = len(SHARDS) * WRITE_AHEAD_MIB + HISTORY_FACTOR * 2 * step_bytes / MiB
    return {
        "memory MiB": Plateau(MEMORY_MIB_MAX, rise_max=24),
        "open files": Plateau(inf, rise_max=4),
        "log MiB": Plateau(log_mib, rise_max=segment_mib),
        "directory MiB": Plateau(log_mib + stores_mib, rise_max=segment_mib + 32),
    }


async def _write_and_delete(client: Client, step: int, size: int) -> None:
    prefixes = [f"{shard}-values-{step}/" for shard in WRITERS] * VALUES_IN_FLIGHT
    keys = [f"{prefixes[number % len(prefixes)]}{number}" for number in range(size // len(VALUE))]
    for first in range(0, len(keys), len(prefixes)):
        await asyncio.gather(*(client.put(key, VALUE) for key in keys[first : first + len(prefixes)]))

    for shard in SHARDS:
        await client.delete(prefix=f"{shard}-values-{step}/")


async def _run_new_client(cluster: Cluster, number: int) -> None:
    here, there = SHARDS if number % 2 else reversed(SHARDS)
    async with cluster.client(timeout=TIMEOUT_S) as client:
        await use_and_discard(client, f"{here}-{number}/", f"{there}-{number}/")


def _measure(member: Member) -> dict[str, float]:
    return {
        "memory MiB": member.metric("process_resident_memory_bytes") / MiB,
        "open files": len(list(Path(f"/proc/{member.pid}/fd").iterdir())),
        "log MiB": _size_mib(member.node.data / "log"),
        "directory MiB": _size_mib(member.node.data),
    }


def _size_mib(directory: Path) -> float:
    size = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # The node deletes files meanwhile.
            size += path.stat().st_size
    return size / MiB
