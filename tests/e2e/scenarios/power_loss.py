"""Simulates a power loss of real nodes at every kind of crash point, and opens the files that remain.

The nodes run under strace while their logs grow and are truncated, and one node installs a snapshot.
One node's store has a long reader, so that its commits stay in the WAL.
`checkers/power.py` derives from their writes and syncs what a power loss would have left at any point. The node's own
code must then find an intact directory, a store that covers the truncated part of the log, and every record that the
node reported as accepted.
"""

import shutil
import signal
import sqlite3
from collections import Counter, deque
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

from ostraka.aio import Client
from ostraka_server.base.config import Config
from ostraka_server.replica.disk.directory.data_directory import DataDirectory, cluster_id
from ostraka_server.replica.disk.directory.storage import FileStorage, open_log
from ostraka_server.replica.disk.log import AcceptorLog
from ostraka_server.replica.disk.store import Owner, Store
from ostraka_server.routing.gateway.routing import SHARDS
from ostraka_server.rules.paxos.formation import FormationStage
from tests.e2e.checkers import strace
from tests.e2e.checkers.durability import RecordName
from tests.e2e.checkers.power import power_losses
from tests.e2e.harness import GROUP, Cluster, configured, tool, until
from tests.e2e.member import Member
from tests.e2e.scenarios.catch_up import SNAPSHOT
from tests.e2e.scenarios.traced import trace_file, trace_of

WRITES = 100
SETTINGS = """
[log]
segment_bytes = 262144
retain_entries = 20
[store]
flush_interval_ms = 100
[paxos]
window_bytes = 49152
[limits]
value_bytes_max = 8192
request_bytes_max = 32768
"""


async def survives_power_losses(directory: Path, of_a_kind: int) -> dict[str, object]:
    """Simulate `of_a_kind` power losses per kind and node, and return figures.

    Raises AssertionError if a directory does not survive one.
    """
    tool("strace")
    with configured(
        directory / "cluster", wrapper=lambda node: strace.command(trace_file(node)), settings=SETTINGS
    ) as cluster:
        await _run_workload(cluster)
        kinds = Counter[str]()
        for member in cluster:
            kinds.update(_lose_power(cluster, member, of_a_kind, Random(), directory / "left"))
    return {"power losses": kinds.total(), "kinds of moments": len(kinds)}


def _lose_power(cluster: Cluster, member: Member, of_a_kind: int, random: Random, left: Path) -> Iterator[str]:
    """Simulate power losses of one node, and yield the kind of each crash point."""
    trace, config = trace_of(cluster, member.name), Config.from_sources(member.node.config_file, {}, {})
    reported = deque(trace.accepted())
    accepted: dict[tuple[int, int], RecordName] = {}
    for kind, order, disk in power_losses(member.node.directory / "data", trace.syscalls, of_a_kind, random):
        while reported and reported[0][1].order < order:
            name, _ = reported.popleft()
            accepted[name.group, name.slot] = name
        disk.write_survivors(left, random)
        try:
            _open(replace(config, data_dir=left), accepted.values())
        except Exception as error:
            error.add_note(f"{member.name}, when the power fails at {kind}, line {order + 1} of its trace: see {left}")
            raise
        shutil.rmtree(left)
        yield kind


async def _run_workload(cluster: Cluster) -> None:
    """Write until every log has been truncated, write more while one node is down, and then stop the cluster."""

    async def has_truncated() -> bool:
        return cluster.has_truncated(WRITES)

    cluster.start()
    async with cluster.client() as client:
        await cluster.until_ready(client)
        absent = await cluster.follower(client)
        with _long_reader(await cluster.leader(client)):
            await _write(client, "before")
            absent.signal(signal.SIGKILL)
            absent.wait()
            await _write(client, "meanwhile")
            await until(has_truncated, "the logs are truncated despite the reader")
        absent.start()

        async def has_snapshot() -> bool:
            return SNAPSHOT in absent.log_text()

        await until(has_snapshot, f"{absent.name} has a snapshot")
        await _write(client, "after")
    assert set(cluster.terminate().values()) == {0}


@contextmanager
def _long_reader(member: Member) -> Iterator[None]:
    """Hold a read transaction on a node's store, as a scrub does."""
    store = member.node.directory / "data" / f"group-{GROUP}.db"
    with closing(sqlite3.connect(f"{store.as_uri()}?mode=ro", uri=True)) as reader:
        reader.executescript("BEGIN; SELECT * FROM state")
        yield


async def _write(client: Client, name: str) -> None:
    """Write more than one log segment."""
    for number in range(WRITES):
        await client.put(f"{name} {number % 30}", bytes(4000))


def _open(config: Config, accepted: Collection[RecordName]) -> None:
    assert config.data_dir is not None
    storage = FileStorage(config.data_dir)
    directory = DataDirectory.open(
        config.data_dir, cluster=config.cluster, node=config.node, groups=tuple(SHARDS), random=Random(0)
    )
    directory.close()
    announcement = directory.announcement
    if announcement.stage is not FormationStage.STARTED:
        assert not accepted, "the accepted records are lost"
        return
    cluster = cluster_id(announcement.members)
    log = open_log(config, cluster, storage, must_exist=True)
    for group in SHARDS:
        store = Store.open(storage.store(group), Owner(f"{cluster:016x}", config.node, group))
        state = store.state()
        covered = max(store.installed_slot(), log.base(group))
        store.close()
        applied = 0 if state is None else state.applied_slot
        assert applied >= log.base(group), f"group {group}: no log through {log.base(group)}, no store above {applied}"
        assert log.last_missing_slot(group, applied) <= covered, f"group {group}: the store is ahead of the log"
        _check_accepted(log, [each for each in accepted if each.group == group])
    log.close()


def _check_accepted(log: AcceptorLog, accepted: list[RecordName]) -> None:
    for name in accepted:
        if name.slot > log.base(name.group):
            found = [entry.ballot for entry in log.read(name.group, name.slot, name.slot, 1)]
            assert found, f"{name} was accepted, but is lost"
            assert found[0] >= name.ballot, f"{name} was accepted, but there is only an older one: {found[0]}"
