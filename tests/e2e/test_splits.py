"""Shards that were split: what they hold, and that they are the same ever after."""

import asyncio
from datetime import UTC, datetime
from hashlib import sha256

import pytest

from tests.e2e.harness import configured, running
from tests.e2e.splits import shards_of, splits_and_kills, until_whole
from tests.upgrade import releases

pytestmark = pytest.mark.e2e

ALL_HISTORY = "\n[history]\nage_ms = 0\nrevisions = 0\n"
"""Else what was replaced long ago is compacted as soon as somebody leads."""


@pytest.mark.long
def test_nothing_is_lost_where_shards_are_split_in_use_and_then_nodes_die(tmp_path):
    figures = asyncio.run(splits_and_kills(tmp_path / "splits", callers=20, records_max=2000))
    assert figures["kills"] == 3


def test_nodes_that_start_again_find_the_same_shards(tmp_path):
    async def run():
        async with running(tmp_path / "cluster") as cluster, cluster.client() as client:
            for number in range(100):
                await client.put(f"{number:02}", "")
            for key in ("50", "25", "75"):
                await client.split(key)
            await until_whole(cluster, client, shards=4)
            before = _ranges(await shards_of(client))
            assert [start for _, start, _ in before] == [b"", b"25", b"50", b"75"]
            cluster.kill()
            cluster.start()
            await until_whole(cluster, client, shards=4)
            assert _ranges(await shards_of(client)) == before
            assert [kv.key async for kv in client.range()] == [b"%02d" % number for number in range(100)]

    asyncio.run(run())


@pytest.mark.long
def test_a_directory_of_the_first_release_is_split(tmp_path):
    """Once it is raised to today's feature level. What it held is there, now and then."""
    archive = releases.folder(releases.RELEASED[0]) / "killed-3.tar.xz"
    contents = releases.unpack(archive, tmp_path / "kept")

    async def run(cluster):
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.finish_upgrade()
            for key in ("row/200", "row/300", "long/2"):
                await client.split(key)
            await until_whole(cluster, client, shards=4)
            for revision, unix_ms in contents["stages"][1:]:  # the first is compacted
                assert await _rows(client, unix_ms) == contents["seen"]["by revision"][str(revision)]

    with configured(tmp_path / "cluster", size=contents["nodes"], settings=ALL_HISTORY) as cluster:
        for member in cluster:
            (tmp_path / "kept" / member.name).rename(member.node.directory / "data")
        cluster.start()
        asyncio.run(run(cluster))


def _ranges(shards):
    return [(shard.shard, shard.start, shard.end) for shard in shards]


async def _rows(client, unix_ms):
    """All that there was at a time."""
    return [_row(kv) async for kv in client.range(at=datetime.fromtimestamp(unix_ms / 1000, UTC))]


def _row(kv):
    """As contents.json has it."""
    digest = sha256(kv.value).hexdigest()
    return [kv.key.decode("latin-1"), kv.create_revision, kv.mod_revision, kv.version, len(kv.value), digest]
