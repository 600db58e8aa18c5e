"""Splits shards under load and then kills nodes. No write may be lost, and the loaded records must stay unchanged.

The callers' keys lie between the records, so that each shard has both. `python -m tests.e2e splits` runs the full size.
"""

import json
import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from time import perf_counter

from ostraka.aio import Client
from ostraka.errors import OstrakaError
from ostraka.v1.cluster_pb2 import Shard, StatusResponse
from tests.e2e.checkers.history_check import prove
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import SHARD as FIRST_SHARD
from tests.e2e.harness import Cluster, form_if_new, running, until
from tests.e2e.member import Member
from tests.e2e.scenarios.real_data import write_cities
from tests.e2e.workloads.load import CALLERS_PER_KEY, Load

SHARDS = 8
SPLIT_SECONDS_MAX = 30.0
WRITES = 20
"""The number of writes that must be acknowledged at each location before the next fault."""


async def splits_and_kills(
    directory: Path, *, callers: int, seconds: float = 0.0, seed: int = 0, records_max: int | None = None
) -> dict[str, object]:
    """Split a cluster into eight shards, kill its nodes in turn for `seconds`, and return figures.

    Each node is killed at least once. Raises AssertionError if a write is lost, a history is not linearizable, or a
    loaded record has changed.
    """
    directory.mkdir()
    loaded = directory / "loaded.jsonl"
    records = write_cities(loaded, records_max)
    locations = _locations(loaded, callers // CALLERS_PER_KEY)
    rng, counts = random.Random(seed), Counter[str]()
    async with running(directory / "cluster") as cluster, cluster.client() as client:
        output(OSTRAKA, _endpoints(cluster), "load", str(loaded))
        async with _callers(client, locations, "split", counts, directory) as loads:
            began = loads[0].now()
            await split_in_eight(client)
            ended = loads[0].now()
            await _progress(loads)
        _check_records(cluster, loaded)
        gap_s = max(load.gap(began, ended).seconds for load in loads)

        over_at = perf_counter() + seconds
        while not counts["kills"] or perf_counter() < over_at:
            async with _callers(client, locations, f"kill {counts['kills']}", counts, directory) as loads:
                for member in rng.sample(list(cluster), len(cluster.members)):
                    await _kill_and_restart(cluster, client, member, loads)
                    counts["kills"] += 1
        _check_records(cluster, loaded)
    times = {"seven splits s": round(ended - began, 1), "longest gap at one place meanwhile s": round(gap_s, 2)}
    return {"seed": seed, "records": records, **times, **counts}


async def split_in_eight(client: Client) -> None:
    """Split every shard in the middle until there are eight."""
    numbers = [FIRST_SHARD]
    while len(numbers) < SHARDS:
        numbers += [(await client.split(shard=number, timeout=SPLIT_SECONDS_MAX)).shard for number in numbers]


async def shards_of(client: Client) -> list[Shard]:
    """Return the shards in key order. Raises AssertionError unless they cover every key exactly once."""
    shards = list((await client.shards()).shards)
    starts, ends = [shard.start for shard in shards], [shard.end for shard in shards]
    assert starts[1:] == ends[:-1] and not ends[-1], f"the shards do not cover every key exactly once: {shards}"
    return shards


async def until_shards_ready(cluster: Cluster, client: Client, shards: int) -> None:
    """Wait until every node is ready and has a replica of each shard, and all nodes agree on the leaders."""

    async def are_ready() -> bool:
        await form_if_new(client, cluster.endpoints)
        try:
            first, *others = [_leaders(await client.status(member.endpoint, timeout=1.0)) for member in cluster]
        except OstrakaError:
            return False
        return len(first) == shards and all(first.values()) and all(other == first for other in others)

    await until(are_ready, f"all nodes ready, with one leader of each of {shards} shards")


def _leaders(status: StatusResponse) -> dict[int, str]:
    """Return the leader of each shard according to one node, or nothing if that node is not ready."""
    return {each.shard: each.leader_node for each in status.replicas if each.shard and status.ready}


@asynccontextmanager
async def _callers(
    client: Client, locations: Sequence[str], name: str, counts: Counter[str], keep: Path
) -> AsyncIterator[list[Load]]:
    """Start callers at each location, and yield them once they have acknowledged writes.

    Afterwards, check their histories and add their figures to `counts`.
    """
    loads = [Load(client, f"{location}/{name}/", callers=CALLERS_PER_KEY) for location in locations]
    async with AsyncExitStack() as stack:
        for load in loads:
            await stack.enter_async_context(load)
        await _progress(loads)
        yield loads
    for number, load in enumerate(loads):
        await prove(load, keep / f"history-{name}-{number}.jsonl")
        counts["acknowledged writes"] += load.acknowledged_writes()
        counts["unknown"] += load.unknown()


async def _progress(loads: Sequence[Load]) -> None:
    """Wait until more writes have been acknowledged at each location."""
    for load in loads:
        await load.until_written(WRITES)


async def _kill_and_restart(cluster: Cluster, client: Client, member: Member, loads: Sequence[Load]) -> None:
    """Kill a node with SIGKILL, and restart it once the others have made progress without it."""
    member.signal(signal.SIGKILL)
    member.wait()
    await _progress(loads)
    member.start()
    await until_shards_ready(cluster, client, SHARDS)
    await _progress(loads)


def _locations(loaded: Path, count: int) -> list[str]:
    """Return `count` record keys that are evenly spaced over all records."""
    with loaded.open() as lines:
        keys = [json.loads(line)["key"] for line in lines]
    return [keys[(2 * number + 1) * len(keys) // (2 * count)] for number in range(count)]


def _check_records(cluster: Cluster, loaded: Path) -> None:
    """Raise AssertionError if `ostraka dump` differs from the loaded records. The callers' keys are ignored."""
    dumped = loaded.with_name("dumped.jsonl")
    output(OSTRAKA, _endpoints(cluster), "dump", str(dumped))
    with dumped.open("rb") as lines:
        records = b"".join(line for line in lines if json.loads(line)["key"].count("/") == 1)
    assert records == loaded.read_bytes(), f"{dumped} differs from {loaded}"


def _endpoints(cluster: Cluster) -> str:
    return f"--endpoints={','.join(cluster.endpoints)}"
