"""Graceful handovers under load: the leader is stopped or asked to transfer leadership, with only a short pause."""

import re
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

from ostraka.aio import Client
from tests.e2e.checkers.history_check import prove
from tests.e2e.harness import GROUP, SHARD, Cluster, data_replica, running, until
from tests.e2e.member import Member
from tests.e2e.workloads.load import Load

GAP_SECONDS_MAX = 0.5
"""The target for the pause during a handover. Only `make soak` checks it, because it depends on the machine."""


async def stops_and_transfers(directory: Path, rounds: int, *, writes: int, timed: bool = False) -> dict[str, object]:
    """Stop the leader and transfer leadership under load, then stop all nodes. Return figures, or raise AssertionError.

    `writes` are acknowledged before and after each handover. `timed` also limits the pauses.
    """
    stop_gaps, transfer_gaps, unknown = [], [], 0
    async with running(directory) as cluster, cluster.client() as client:
        for number in range(rounds):
            load = Load(client, f"round {number}/", seed=number)
            async with load:
                stop_gaps.append(await _stop_leader(cluster, client, load, writes))
                transfer_gaps.append(await _transfer(cluster, client, load, writes))
            await prove(load, directory / f"history-{number}.jsonl")
            unknown += load.unknown()
        await _stop_all(cluster, client)
        cluster.start()
        await cluster.until_ready(client)
        await prove(load, directory / "history-after-restart.jsonl")
    assert unknown == 0, f"{unknown} writes have an unknown outcome, but a handover must complete those in flight"
    if timed:
        assert max(stop_gaps) < GAP_SECONDS_MAX, f"a stop of the leader held up writes for {max(stop_gaps):.2f} s"
        assert max(transfer_gaps) < GAP_SECONDS_MAX, f"a transfer held up writes for {max(transfer_gaps):.2f} s"
    return {
        "rounds": rounds,
        "longest gap s, stop": round(max(stop_gaps), 2),
        "longest gap s, transfer": round(max(transfer_gaps), 2),
    }


async def _stop_leader(cluster: Cluster, client: Client, load: Load, writes: int) -> float:
    """Stop the leader with SIGTERM and restart it. Return the longest gap between acknowledged writes, in seconds."""
    leader = await cluster.leader(client)
    begin = load.now()
    await load.until_written(writes)
    leader.signal(signal.SIGTERM)

    async def ended() -> bool:
        return leader.has_exited

    await until(ended, f"{leader.name} stopped")
    await load.until_written(writes)
    gap = load.gap(begin, load.now()).seconds
    assert leader.wait() == 0
    last_leader = re.findall(rf"leader group={GROUP} node=(\S+)", leader.log_text())[-1]
    assert last_leader in cluster.members.keys() - {leader.name}, f"{leader.name} stopped before it had a successor"
    leader.start()
    await cluster.until_ready(client)
    return gap


async def _transfer(cluster: Cluster, client: Client, load: Load, writes: int) -> float:
    """Transfer leadership to another node. Return the longest gap between acknowledged writes, in seconds."""
    leader = await cluster.leader(client)
    successor = next(member for member in cluster if member is not leader)
    begin = load.now()
    await load.until_written(writes)
    await client.transfer_leader(SHARD, successor.name)
    await load.until_written(writes)
    gap = load.gap(begin, load.now()).seconds
    assert await cluster.leader(client) is successor
    return gap


async def _stop_all(cluster: Cluster, client: Client) -> None:
    """Send SIGTERM to all nodes. Each must exit with code 0 and have flushed everything that it applied."""
    revisions: set[int] = set()

    async def caught_up() -> bool:
        statuses = [await client.status(member.endpoint) for member in cluster]
        revisions.clear()
        revisions.update(data_replica(status).revision for status in statuses)
        return len(revisions) == 1

    await until(caught_up, "all nodes at one revision")
    assert cluster.terminate() == dict.fromkeys(cluster.members, 0)
    assert {_stored_revision(member) for member in cluster} == revisions


def _stored_revision(member: Member) -> int:
    store = member.node.directory / "data" / f"group-{GROUP}.db"
    with closing(sqlite3.connect(f"{store.as_uri()}?mode=ro", uri=True)) as connection:
        (revision,) = connection.execute("SELECT revision FROM state").fetchone()
    assert isinstance(revision, int)
    return revision
