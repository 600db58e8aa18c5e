"""Each row of `TAMPERINGS` is done to one node or to all, which are then stopped or killed.

| Nodes | While they run                                        | After the restart                                 |
|-------|-------------------------------------------------------|---------------------------------------------------|
| One   | Every write succeeds.                                 | Every acknowledged write is there.                |
| All   | Writes fail, and a backup has every acknowledged one. | The same, unless the row has destroyed the files. |
"""

import asyncio
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

from ostraka._protocol.health.verdict import verdict_of
from ostraka.aio import Client
from ostraka.errors import OutcomeUnknown, Overloaded, Retryable
from ostraka_cli.cluster.survey import survey
from ostraka_server.replica.disk.files_in_use import INSPECTION_INTERVAL_S
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import Cluster, running, until
from tests.e2e.member import Member
from tests.server.replica.disk.tampering import TAMPERINGS, Noticed, Tampering, nothing

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SMALL_FILES = """
[log]
segment_bytes = 1048576
[paxos]
window_bytes = 262144
[limits]
request_bytes_max = 131072
value_bytes_max = 65536
[store]
flush_interval_ms = 100
"""

VALUE = bytes(50_000)
WRITES_PER_SEGMENT = 20

IN_CI = {("rename the directory", "all", "kill"), ("delete the directory", "all", "stop")}
CASES = [
    pytest.param(name, victims, ending, marks=[pytest.mark.ci] if (name, victims, ending) in IN_CI else [])
    for name in TAMPERINGS
    for victims in ("one", "all")
    for ending in ("stop", "kill")
]


class Writer:
    """Writes new keys, and remembers those that were acknowledged."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: list[bytes] = []
        self._client = client
        self._attempts = 0

    async def write(self, count: int, timeout_s: float = 30, value: bytes = VALUE) -> None:
        for _ in range(count):
            self._attempts += 1
            key = b"%c/%d" % (b"az"[self._attempts % 2], self._attempts)
            await self._client.put(key, value, timeout=timeout_s)
            self.acknowledged.append(key)


def data_of(member: Member) -> Path:
    return member.node.directory / "data"


async def until_reported(client: Client, nodes: int) -> None:
    async def is_reported() -> bool:
        verdict = verdict_of(await survey(client, lambda: 5.0))
        return str(verdict.problems).count("Take a backup now") == nodes

    await until(is_reported, "health reports the lost files")


async def check_all_nodes(cluster: Cluster, client: Client, writer: Writer, row: Tampering) -> None:
    """Check that the cluster stops acknowledging writes, and that a backup has all acknowledged ones."""
    before = len(writer.acknowledged)
    with suppress(OutcomeUnknown, Retryable):  # A write may also time out while it waits for a leader.
        await writer.write(WRITES_PER_SEGMENT, timeout_s=1)
    if row.noticed is Noticed.AT_THE_NEXT_SYNC:
        assert len(writer.acknowledged) == before
    if not row.keeps_stores:  # The nodes may stop.
        return

    await until_reported(client, nodes=3)
    with pytest.raises((OutcomeUnknown, Overloaded)):
        await writer.write(1, timeout_s=0.3)

    backup = cluster.directory / "rescue.db"
    output(OSTRAKA, "--endpoints", cluster["n1"].endpoint, "backup", "create", str(backup), "--verify")
    with closing(sqlite3.connect(backup)) as saved:
        assert {key for (key,) in saved.execute("SELECT key FROM kv")}.issuperset(writer.acknowledged)
    assert not any(member.has_exited for member in cluster)


@pytest.mark.parametrize(("name", "victims", "ending"), CASES)
def test_acknowledged_writes_survive(name: str, victims: str, ending: str, tmp_path: Path) -> None:
    row = TAMPERINGS[name]

    async def scenario() -> None:
        async with running(tmp_path, settings=SMALL_FILES) as cluster:
            async with cluster.client(timeout=30) as client:
                writer = Writer(client)
                await client.split("m")
                await writer.write(WRITES_PER_SEGMENT + 5)
                tampered = list(cluster) if victims == "all" else [await cluster.leader(client)]
                if row.prepare is not nothing:
                    for member in tampered:
                        row.prepare(data_of(member))
                    await write_past_an_inspection(writer)

                for member in tampered:
                    row.do(data_of(member))
                if victims == "all" and row.noticed is not Noticed.NEVER:
                    await check_all_nodes(cluster, client, writer, row)
                else:
                    await writer.write(WRITES_PER_SEGMENT + 5)
                    if row.noticed is not Noticed.NEVER and row.keeps_stores:
                        await until_reported(client, nodes=1)

            if ending == "kill":
                cluster.kill()
            else:
                codes = cluster.terminate()
                assert set(codes.values()) == {0} or not row.keeps_stores

            for member in tampered:
                if row.repair is None:
                    cluster.retire(member.name)
                else:
                    row.repair(data_of(member))
            if cluster.members:
                cluster.start()
                async with cluster.client(timeout=30) as client:
                    for key in writer.acknowledged:
                        assert await client.get(key) is not None, key

    asyncio.run(scenario())


async def write_past_an_inspection(writer: Writer) -> None:
    """Keep writing until the nodes have seen batches that the copy of their logs lacks."""
    with suppress(TimeoutError):
        async with asyncio.timeout(2.5 * INSPECTION_INTERVAL_S):
            while True:
                await writer.write(1, value=b"")
