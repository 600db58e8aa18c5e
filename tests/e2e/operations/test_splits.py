"""Split shards keep their data and their key ranges, also across restarts."""

import asyncio
from datetime import UTC, datetime
from hashlib import sha256

import pytest

from tests.e2e.harness import configured, running
from tests.e2e.scenarios.splits import shards_of, splits_and_kills, until_shards_ready
from tests.upgrade import releases

pytestmark = pytest.mark.e2e

ALL_HISTORY = "\n[history]\nage_ms = 0\nrevisions = 0\n"
"""Disables automatic compaction, which would discard the stored history as soon as a leader is elected."""


@pytest.mark.long
def test_nothing_is_lost_when_shards_are_split_under_load_and_nodes_are_killed(tmp_path):
    figures = asyncio.run(splits_and_kills(tmp_path / "splits", callers=20, records_max=2000))
    assert figures["kills"] == 3


def test_restarted_nodes_have_the_same_shards(tmp_path):
    async def run():
        async with running(tmp_path / "cluster") as cluster, cluster.client() as client:
            for number in range(100):
                await client.put(f"{number:02}", "")
            for key in ("50", "25", "75"):
                await client.split(key)
            await until_shards_ready(cluster, client, shards=4)
            before = _ranges(await shards_of(client))
            assert [start for _, start, _ in before] == [b"", b"25", b"50", b"75"]
            cluster.kill()
            cluster.start()
            await until_shards_ready(cluster, client, shards=4)
            assert _ranges(await shards_of(client)) == before
            assert [kv.key async for kv in client.range()] == [b"%02d" % number for number in range(100)]

    asyncio.run(run())


@pytest.mark.long
def test_a_directory_of_the_first_release_is_split(tmp_path):
    """The cluster is first upgraded to today's feature level. Its current and historical rows must remain readable."""
    archive = releases.folder(releases.RELEASED[0]) / "killed-3.tar.xz"
    contents = releases.unpack(archive, tmp_path / "kept")

    async def run(cluster):
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.finish_upgrade()
            for key in ("row/200", "row/300", "long/2"):
                await client.split(key)
            await until_shards_ready(cluster, client, shards=4)
            for revision, unix_ms in contents["stages"][1:]:  # The first stage is compacted.
                assert await _rows(client, unix_ms) == contents["seen"]["by revision"][str(revision)]

    with configured(tmp_path / "cluster", size=contents["nodes"], settings=ALL_HISTORY) as cluster:
        for member in cluster:
            (tmp_path / "kept" / member.name).rename(member.node.directory / "data")
        cluster.start()
        asyncio.run(run(cluster))


def _ranges(shards):
    return [(shard.shard, shard.start, shard.end) for shard in shards]


async def _rows(client, unix_ms):
    """Return all rows at a point in time. It precedes the upgrade to 0.11, so each read may cover only one shard."""
    at = datetime.fromtimestamp(unix_ms / 1000, UTC)
    scans = [client.range(shard.start, shard.end or None, at=at) for shard in await shards_of(client)]
    return [_row(kv) for scan in scans async for kv in scan]


def _row(kv):
    """Return a row in the format of contents.json."""
    digest = sha256(kv.value).hexdigest()
    return [kv.key.decode("latin-1"), kv.create_revision, kv.mod_revision, kv.version, len(kv.value), digest]
