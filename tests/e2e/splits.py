"""Splits shards under load and then kills nodes. No write may be lost, and the loaded records must stay unchanged.

The callers' keys lie between the records, so that each shard has both. `python -m tests.e2e splits` runs the full size.
"""

from __future__ import annotations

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
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import SHARD as FIRST_SHARD
from tests.e2e.harness import Cluster, running, until
from tests.e2e.load import CALLERS_PER_KEY, Load
from tests.e2e.member import Member
from tests.e2e.proof import prove
from tests.e2e.real_data import write_cities

SHARDS = 8
SPLIT_SECONDS_MAX = 30.0
WRITES = 20
"""That the callers at each place must have had acknowledged before the next thing happens to them."""


async def splits_and_kills(
    directory: Path, *, callers: int, seconds: float = 0.0, seed: int = 0, records_max: int | None = None
) -> dict[str, object]:
    """Figures of a cluster that is split in eight, and whose nodes then die by turns for so long, each at least once.

    AssertionError where something is lost, was never so, or is not what was loaded."""
    directory.mkdir()
    loaded = directory / "loaded.jsonl"
    records = write_cities(loaded, records_max)
    places = _places(loaded, callers // CALLERS_PER_KEY)
    chance, told = random.Random(seed), Counter[str]()
    async with running(directory / "cluster") as cluster, cluster.client() as client:
        output(OSTRAKA, _endpoints(cluster), "load", str(loaded))
        async with _callers(client, places, "split", told, directory) as loads:
            began = loads[0].now()
            await split_in_eight(client)
            ended = loads[0].now()
            await _progress(loads)
        _hold_records(cluster, loaded)
        gap_s = max(load.gap(began, ended).seconds for load in loads)

        over_at = perf_counter() + seconds
        while not told["kills"] or perf_counter() < over_at:
            async with _callers(client, places, f"kill {told['kills']}", told, directory) as loads:
                for member in chance.sample(list(cluster), len(cluster.members)):
                    await _die(cluster, client, member, loads)
                    told["kills"] += 1
        _hold_records(cluster, loaded)
    times = {"seven splits s": round(ended - began, 1), "longest gap at one place meanwhile s": round(gap_s, 2)}
    return {"seed": seed, "records": records, **times, **told}


async def split_in_eight(client: Client) -> None:
    """Each shard in its middle, until there are eight."""
    numbers = [FIRST_SHARD]
    while len(numbers) < SHARDS:
        numbers += [(await client.split(shard=number, timeout=SPLIT_SECONDS_MAX)).shard for number in numbers]


async def shards_of(client: Client) -> list[Shard]:
    """In the order of keys. AssertionError where they do not have every key once."""
    shards = list((await client.shards()).shards)
    starts, ends = [shard.start for shard in shards], [shard.end for shard in shards]
    assert starts[1:] == ends[:-1] and not ends[-1], f"not every key once: {shards}"
    return shards


async def until_whole(cluster: Cluster, client: Client, shards: int) -> None:
    """Return once every node is ready and has a replica of each shard, and all agree on who leads them."""

    async def whole() -> bool:
        try:
            first, *others = [_leaders(await client.status(member.endpoint, timeout=1.0)) for member in cluster]
        except OstrakaError:
            return False
        return len(first) == shards and all(first.values()) and all(other == first for other in others)

    await until(whole, f"all nodes ready, with one leader of each of {shards} shards")


def _leaders(status: StatusResponse) -> dict[int, str]:
    """Whom a node takes for the leader, by shard. Nothing where it is not ready."""
    return {each.shard: each.leader_node for each in status.replicas if each.shard and status.ready}


@asynccontextmanager
async def _callers(
    client: Client, places: Sequence[str], name: str, told: Counter[str], keep: Path
) -> AsyncIterator[list[Load]]:
    """Callers at each of the places, once they have writes acknowledged. In the end what they saw is proved, and added
    to `told`."""
    loads = [Load(client, f"{place}/{name}/", callers=CALLERS_PER_KEY) for place in places]
    async with AsyncExitStack() as stack:
        for load in loads:
            await stack.enter_async_context(load)
        await _progress(loads)
        yield loads
    for number, load in enumerate(loads):
        await prove(load, keep / f"history-{name}-{number}.jsonl")
        told["acknowledged writes"] += load.acknowledged_writes()
        told["unknown"] += load.unknown()


async def _progress(loads: Sequence[Load]) -> None:
    """Return once callers at each place have had more writes acknowledged."""
    for load in loads:
        await load.until_written(WRITES)


async def _die(cluster: Cluster, client: Client, member: Member, loads: Sequence[Load]) -> None:
    """kill -9 of a node, which comes back once the others have gone on without it."""
    member.signal(signal.SIGKILL)
    member.wait()
    await _progress(loads)
    member.start()
    await until_whole(cluster, client, SHARDS)
    await _progress(loads)


def _places(loaded: Path, count: int) -> list[str]:
    """Keys of records, evenly spread over all of them."""
    with loaded.open() as lines:
        keys = [json.loads(line)["key"] for line in lines]
    return [keys[(2 * number + 1) * len(keys) // (2 * count)] for number in range(count)]


def _hold_records(cluster: Cluster, loaded: Path) -> None:
    """AssertionError where `ostraka dump` has other records than were loaded. What callers wrote does not count."""
    dumped = loaded.with_name("dumped.jsonl")
    output(OSTRAKA, _endpoints(cluster), "dump", str(dumped))
    with dumped.open("rb") as lines:
        records = b"".join(line for line in lines if json.loads(line)["key"].count("/") == 1)
    assert records == loaded.read_bytes(), f"{dumped} differs from {loaded}"


def _endpoints(cluster: Cluster) -> str:
    return f"--endpoints={','.join(cluster.endpoints)}"
