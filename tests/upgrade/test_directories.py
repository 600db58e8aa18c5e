"""Data directories of earlier releases open, whole, at another path and with other ports."""

import asyncio

import pytest
from google.protobuf.json_format import ParseDict

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import PutRequest
from tests.e2e.harness import configured, running
from tests.upgrade import releases, sharded
from tests.upgrade.api import Api
from tests.upgrade.contents import Stage, answer, seen

pytestmark = pytest.mark.e2e

FIRST_LEVEL = 4
"""Of `a54daa1`: what came before was never released."""
ARCHIVES = [archive for level in releases.levels() for archive in releases.archives(level)]
ALL_HISTORY = "\n[history]\nage_ms = 0\nrevisions = 0\n"
"""Else what was replaced long ago is compacted as soon as somebody leads."""


def test_there_are_directories_of_every_level_before_that_of_today(tmp_path):
    async def start_and_stop():
        async with running(tmp_path / "cluster", size=1) as cluster:
            assert cluster.terminate() == {"n1": 0}

    asyncio.run(start_and_stop())
    today = releases.level_of(tmp_path / "cluster" / "n1" / "data")
    lacking = set(range(FIRST_LEVEL, today)) - {level for level in releases.levels() if releases.archives(level)}
    assert not lacking, (
        f"there is no directory of level {lacking}, and today's code writes {today}: "
        "run `python -m tests.upgrade.generate COMMIT` for the last commit of each"
    )


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: f"{archive.parent.name}-{archive.name[:-7]}")
def test_a_directory_opens_whole(archive, tmp_path):
    contents = releases.unpack(archive, tmp_path / "kept")
    with configured(tmp_path / "cluster", size=contents["nodes"], settings=ALL_HISTORY) as cluster:
        for member in cluster:
            (tmp_path / "kept" / member.name).rename(member.node.directory / "data")
        cluster.start()
        asyncio.run(_until_ready(cluster))
        for endpoint in cluster.endpoints:
            _holds(endpoint, contents)
        _answers_again(cluster, contents["answers"])
        _goes_on(cluster, contents)
        assert not list(cluster.directory.rglob("*.damaged"))
        assert not any("snapshot installed" in member.log_text() for member in cluster), "not from its own files"
        assert set(cluster.terminate().values()) == {0}


@pytest.mark.parametrize("level", [level for level in releases.RELEASED if level > FIRST_LEVEL])
def test_shards_leases_locks_and_transactions_in_flight_survive(level, tmp_path):
    contents = releases.unpack(releases.folder(level) / sharded.ARCHIVE, tmp_path / "kept")

    async def verify(cluster):
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
            await sharded.verify(client, contents)

    with configured(tmp_path / "cluster", settings=ALL_HISTORY) as cluster:
        for member in cluster:
            (tmp_path / "kept" / member.name).rename(member.node.directory / "data")
        cluster.start()
        asyncio.run(verify(cluster))


async def _until_ready(cluster):
    async with cluster.client() as client:
        await cluster.until_ready(client)


def _holds(endpoint, contents):
    """The node has every row of every stage in its own state."""
    with Api(endpoint) as api:
        found = seen(api, [Stage(*each) for each in contents["stages"]])
    for by, expected in contents["seen"].items():
        for when, rows in expected.items():
            assert found[by][when] == rows, f"{endpoint} {by} {when}"


def _answers_again(cluster, answers):
    """Writes of sessions that come again are answered as they were."""
    with Api(cluster.endpoints[0]) as api:
        for command, expected in answers:
            assert answer(api.command(ParseDict(command, Command()))) == expected, command


def _goes_on(cluster, contents):
    """A session writes on, at the next revision: what came again has had no effect."""
    last = ParseDict(contents["answers"][-2][0], Command())
    put = PutRequest(key=b"after", value=b"the upgrade")
    command = Command(client=last.client, sequence=last.sequence + 1, answered_below=last.answered_below, put=put)
    with Api(cluster.endpoints[-1]) as api:
        assert api.command(command).put.header.revision == contents["stages"][-1][0] + 1
