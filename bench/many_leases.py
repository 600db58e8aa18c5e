"""Measures how a shard with many leases treats other clients, on three nodes, under 1,000 puts/s and with a held lock.

Each key has a TTL, and therefore a lease of its own. The keys are loaded once, and a copy of the data is kept in
--directory. After an expiry or a split, the next row starts from that copy. Repeating the command measures only the
missing rows, and named rows are always measured.

The machine must be idle. 1,000,000 keys need about 4 GB of memory.

    python -m bench.many_leases --keys=100000
    python -m bench.many_leases renewal expiry
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter

from bench import probe
from bench.clusters import Cluster
from bench.comparison import OSTRAKA, Sample
from bench.operations import (
    ROW_SECONDS_MAX,
    SECONDS,
    WARM_UP_S,
    Site,
    command,
    count_leaders,
    run_rows,
    settle,
    show,
    with_progress,
)
from bench.steady_load import VALUE_BYTES, SteadyLoad
from ostraka.aio import Client
from ostraka.v1.lease_pb2 import LeasesRequest, RenewRequest
from ostraka.v1.lease_pb2_grpc import LeaseStub

ELECTIONS = "elections"

LOCK_TIMEOUT_S = 3
RENEWED_SHARE = 0.3
"""The share of the leases that the row `renewal` renews."""

_PREFIX = "session/"
_TTL_S = 86_400
_STEADY_KEYS = 10_000
_BATCH = 1000
_RENEWAL_ROUNDS = 5
_RENEWAL_INTERVAL_S = 5.0
_SHORTENED_PER_S = 25_000
"""A lower bound on the rate at which the row `expiry` moves the deadlines of the leases."""
_AFTERMATH_S = 15.0
"""How long the load continues after an operation, so that it also meets the next flush."""


async def _fill(cluster: Cluster, keys: int) -> None:
    began = perf_counter()
    firsts = iter(range(0, keys, _BATCH))

    async def put_batches() -> None:
        for first in firsts:
            if first % (50 * _BATCH) == 0:
                show(f"loading: {first:,} keys after {perf_counter() - began:.0f} s")
            names = [f"{_PREFIX}{number:09}" for number in range(first, min(keys, first + _BATCH))]
            await asyncio.gather(*(client.put(name, random.randbytes(VALUE_BYTES), ttl=_TTL_S) for name in names))

    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        await asyncio.gather(put_batches(), put_batches())


async def _lease_ids(cluster: Cluster) -> list[int]:
    leases: list[int] = []
    async with probe.connect(cluster.endpoints.split(",")[0]) as channel:
        stub = LeaseStub(channel)
        request = LeasesRequest(key=b"s", limit=_BATCH)
        while page := (await stub.List(request, timeout=60)).leases:
            leases += [each.lease for each in page if each.ttl_ms == 1000 * _TTL_S]
            request.after = page[-1].lease
    return leases


def _renewals(leases: Sequence[int]) -> list[RenewRequest]:
    return [RenewRequest(key=b"s", leases=leases[first : first + _BATCH]) for first in range(0, len(leases), _BATCH)]


async def _renewal(cluster: Cluster, leases: Sequence[int]) -> Sample:
    """Send the requests of each round all at the same time. The result is the duration of the slowest round."""
    requests = _renewals(leases[: int(RENEWED_SHARE * len(leases))])
    durations = []
    async with probe.connect(await asyncio.to_thread(cluster.leader)) as channel:
        stub = LeaseStub(channel)
        for _ in range(_RENEWAL_ROUNDS):
            began = perf_counter()
            responses = await asyncio.gather(*(stub.Renew(each, timeout=60) for each in requests))
            durations.append(perf_counter() - began)
            if any(0 in each.remaining_ms for each in responses):
                raise RuntimeError("a lease that was being renewed has ended")
            await asyncio.sleep(_RENEWAL_INTERVAL_S - durations[-1])
    return {SECONDS: max(durations)}


async def _expiry(cluster: Cluster, leases: Sequence[int]) -> Sample:
    """Give all leases the same deadline. The result is the time from that deadline until the last key is gone."""
    deadline = perf_counter() + 1 + len(leases) / _SHORTENED_PER_S
    async with probe.connect(await asyncio.to_thread(cluster.leader)) as channel:
        stub = LeaseStub(channel)
        for request in _renewals(leases):
            request.ttl_ms = max(100, int(1000 * (deadline - perf_counter())))
            await stub.Renew(request, timeout=60)

    await asyncio.sleep(deadline - perf_counter())
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        while await client.range(prefix=_PREFIX, limit=1).page():
            await asyncio.sleep(1.0)
    return {SECONDS: perf_counter() - deadline}


async def _split(cluster: Cluster, leases: Sequence[int]) -> Sample:
    return await command(cluster, "split", f"{_PREFIX}{len(leases) // 2:09}")


ROWS: dict[str, Callable[[Cluster, Sequence[int]], Awaitable[Sample]]] = {
    "renewal": _renewal,
    "expiry": _expiry,
    "split": _split,
}
"""The rows in the order in which they run."""


def _leaders_seen(cluster: Cluster) -> int:
    """Return how often the nodes have logged a new leader of the first shard, at most."""
    return max(map(count_leaders, cluster.data.glob("n[0-9]/node.log")))


def _measure(name: str, site: Site, puts_per_s: int) -> dict[str, Sample]:
    cluster = site.loaded_cluster()
    leases = asyncio.run(_lease_ids(cluster))
    settle(cluster)
    leaders_before = _leaders_seen(cluster)

    async def under_load() -> Sample:
        async with SteadyLoad.running(cluster.endpoints, _STEADY_KEYS, puts_per_s, LOCK_TIMEOUT_S) as load:
            await asyncio.sleep(WARM_UP_S)
            figures = await ROWS[name](cluster, leases)
            await asyncio.sleep(_AFTERMATH_S)
            return {**figures, **load.figures(), ELECTIONS: _leaders_seen(cluster) - leaders_before}

    figures = asyncio.run(with_progress(name, under_load()))
    if name != "renewal":  # The other rows leave no shard with all keys.
        site.stop()
    return {OSTRAKA: figures}


def main() -> None:
    run_rows("many_leases", __doc__, 1_000_000, _fill, list(ROWS), _measure)


if __name__ == "__main__":
    main()
