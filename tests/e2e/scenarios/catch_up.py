"""A replica that was down while the others truncated their logs catches up from a snapshot, under load."""

import asyncio
import signal
from math import inf
from pathlib import Path
from statistics import quantiles

from ostraka.aio import Client
from ostraka.checking import Outcome
from ostraka.errors import OstrakaError, OutcomeUnknown
from tests.e2e.checkers.history_check import prove
from tests.e2e.harness import GROUP, Cluster, configured, data_replica, until
from tests.e2e.member import Member
from tests.e2e.workloads.load import BACKGROUND_PAUSE_S, Load

RETAINED_ENTRIES = 50
FLUSH_MS = 1000
"""The log is truncated only after a flush, so a flush must happen while the replica is down."""
BASELINE_SECONDS = 5.0
AFTER_SECONDS = 3.0
SLOWDOWN_MAX = 5.0
"""The target for the rise in p99 latency. Only `make soak` checks it, because it depends on the machine."""
SNAPSHOT = "snapshot installed"
CATCH_UP_SECONDS_MAX = 120.0


async def catch_up_from_snapshot(directory: Path, writes: int, *, timed: bool = False) -> dict[str, object]:
    """Return figures, or raise AssertionError if the replica does not catch up. `timed` also limits the latency."""
    settings = f"[log]\nretain_entries = {RETAINED_ENTRIES}\n[store]\nflush_interval_ms = {FLUSH_MS}\n"
    with configured(directory, settings=settings) as cluster:
        cluster.start()
        async with cluster.client() as client:
            await cluster.until_ready(client)
            return await _catch_up(cluster, client, directory, writes, timed)


async def _catch_up(cluster: Cluster, client: Client, directory: Path, writes: int, timed: bool) -> dict[str, object]:
    async def is_truncated() -> bool:
        return cluster.has_truncated(last_slot)

    absent = await cluster.follower(client)
    await client.put("before", "it goes")
    last_slot = data_replica(await client.status((await cluster.leader(client)).endpoint)).decided_through
    absent.signal(signal.SIGKILL)
    absent.wait()
    await _write(client, writes)
    await until(is_truncated, "the other nodes have truncated what the replica lacks")
    load = Load(client, "load/", callers=50, pause_s=0.0 if timed else BACKGROUND_PAUSE_S)
    async with load:
        begin = load.now()
        await (load.run(BASELINE_SECONDS) if timed else load.until_written(100))
        baseline = _p99(load, begin, load.now())
        begin = load.now()
        absent.start()
        await until(
            _CaughtUp(cluster, client, absent).is_reached, "the restarted replica has caught up", CATCH_UP_SECONDS_MAX
        )
        took = load.now() - begin
        await (load.run(AFTER_SECONDS) if timed else load.until_written(100))
        during = _p99(load, begin, load.now())
    assert SNAPSHOT in absent.log_text(), "the replica caught up from the log instead of a snapshot"
    assert not timed or during <= SLOWDOWN_MAX * baseline, f"p99 rose from {baseline:.3f} to {during:.3f} s"
    await prove(load, directory / "history.jsonl")
    return {
        "writes missed": writes,
        "back after s": round(took, 1),
        "p99 alone ms": round(1000 * baseline),
        "p99 meanwhile ms": round(1000 * during),
    }


async def _write(client: Client, writes: int) -> None:
    """Write `writes` distinct keys, with 100 puts in flight."""

    async def write_share(first: int) -> None:
        for number in range(first, writes, 100):
            await _put(client, f"missed/{number}")

    await asyncio.gather(*(write_share(first) for first in range(100)))


async def _put(client: Client, key: str) -> None:
    """Put a key, and retry while the outcome is unknown. A node was just killed, and a duplicate is harmless."""

    async def is_acknowledged() -> bool:
        try:
            await client.put(key, b"x" * 100)
        except OutcomeUnknown:
            return False
        return True

    await until(is_acknowledged, f"an acknowledged put of {key}")


class _CaughtUp:
    """Checks whether a member has applied everything that the leader had decided at the previous check.

    Under load, a follower always lags by a few milliseconds, because it learns that an entry is decided only with the
    next one.
    """

    def __init__(self, cluster: Cluster, client: Client, member: Member) -> None:
        self._cluster = cluster
        self._client = client
        self._member = member
        self._through: float = inf

    async def is_reached(self) -> bool:
        leader = await self._cluster.leader(self._client)
        before, self._through = self._through, data_replica(await self._client.status(leader.endpoint)).decided_through
        try:
            status = await self._client.status(self._member.endpoint)
        except OstrakaError:
            return False  # The node is not listening yet.
        return any(each.group == GROUP and each.applied_slot >= before for each in status.replicas)


def _p99(load: Load, begin: float, end: float) -> float:
    """Return the p99 latency, in seconds, of the operations that completed between `begin` and `end`."""
    operations = (each for each in load.history.operations() if each.outcome is Outcome.OK)
    times = ((each.call, each.returned) for each in operations if each.returned is not None)
    return quantiles([returned - call for call, returned in times if begin <= returned <= end], n=100)[98]
