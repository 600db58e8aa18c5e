"""Rounds of `kill -9` under load, aimed at the leader, at a random node or at all nodes together.

Each round writes its own keys and is checked separately. All rounds use the same cluster and client.
"""

import random
import signal
import sys
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from ostraka.aio import Client
from tests.e2e.checkers.history_check import prove
from tests.e2e.harness import Cluster, running
from tests.e2e.member import Member
from tests.e2e.workloads.load import Load

GAP_SECONDS_MAX = 3.0
"""The target for the pause after a leader is killed. Only `make soak` checks it, because it depends on the machine."""


class Victims(Enum):
    """The nodes that are killed in each round."""

    LEADER = "leader"
    RANDOM = "random"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The figures of a round that passed."""

    acknowledged_writes: int
    unknown: int
    gap_seconds: float
    """The longest time around the kill in which no write was acknowledged."""


async def kill_rounds(
    directory: Path, victims: Victims, rounds: int, *, writes: int, seed: int = 0, timed: bool = False
) -> dict[str, object]:
    """Run the rounds on one cluster, and return figures. Raises AssertionError if a check fails.

    `writes` are acknowledged before each kill, after it, and after the restart. `timed` also limits the pause.
    """
    rng = random.Random(seed)
    results = []
    async with running(directory) as cluster, cluster.client() as client:
        for number in range(rounds):
            load = Load(client, f"round {number}/", seed=rng.randrange(2**32))
            results.append(await _round(cluster, client, load, victims, rng, writes))
            await prove(load, directory / f"history-{victims.value}-{number}.jsonl")
            sys.stderr.write(f"round {number + 1}/{rounds}: writes paused for {results[-1].gap_seconds:.2f} s\n")
    longest = max(each.gap_seconds for each in results)
    if timed and victims is Victims.LEADER:
        assert longest <= GAP_SECONDS_MAX, f"{longest:.2f} s without an acknowledged write"
    return {
        "rounds": rounds,
        "acknowledged writes": sum(each.acknowledged_writes for each in results),
        "unknown": sum(each.unknown for each in results),
        "longest gap s": round(longest, 2),
    }


async def _round(
    cluster: Cluster, client: Client, load: Load, victims: Victims, rng: random.Random, writes: int
) -> RoundResult:
    async with load:
        await load.until_written(writes // 2)
        warm_at = load.now()
        await load.until_written(writes // 2)
        dead = await _choose_victims(cluster, client, victims, rng)
        for member in dead:  # Signal all of them first, so that none sees another one die.
            member.signal(signal.SIGKILL)
        for member in dead:
            member.wait()
        if victims is Victims.ALL:
            cluster.start()
        await load.until_written(writes)
        over_at = load.now()
        if victims is not Victims.ALL:
            dead[0].start()
        await cluster.until_ready(client)
        await load.until_written(writes)
    gap = load.gap(warm_at, over_at)
    return RoundResult(load.acknowledged_writes(), load.unknown(), gap.seconds)


async def _choose_victims(cluster: Cluster, client: Client, victims: Victims, rng: random.Random) -> list[Member]:
    if victims is Victims.LEADER:
        return [await cluster.leader(client)]
    return list(cluster) if victims is Victims.ALL else [rng.choice(list(cluster))]
