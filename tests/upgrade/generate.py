"""Stores a release for the tests of later ones: `python -m tests.upgrade.generate COMMIT`.

The script builds the commit's wheel, and runs clusters of that wheel to create data directories and a backup. It writes
them and the commit's examples to the folder of the commit's feature level, which must not exist yet.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import tempfile
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from ostraka.aio import Client
from ostraka.v1.cluster_pb2 import ReplicaStatus
from tests.e2e.harness import Cluster, configured, data_replica, until
from tests.e2e.member import Member
from tests.e2e.packages import build
from tests.repo.sources import ROOT
from tests.upgrade import administered, releases, sharded
from tests.upgrade.api import Api
from tests.upgrade.contents import Json, answer, fill, seen, stage
from tests.upgrade.sessions import commands

GIT = ("git", "-C", str(ROOT))
SETTINGS = "\n[log]\nsegment_bytes = 9437184\nretain_entries = 20\n"
"""A small log, which is truncated soon."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.generate", description=__doc__)
    parser.add_argument("commit")
    commit = parser.parse_args().commit
    with tempfile.TemporaryDirectory(prefix="ostraka-generate-") as name:
        directory = Path(name)
        wheel = build(_checkout(commit, directory / "project"), directory / "dist").wheel
        begins = releases.install(wheel, directory / "installed")
        archives = [
            asyncio.run(_keep(directory / f"{end}-{size}", begins, size, killed=end == "killed"))
            for size in (1, 3)
            for end in ("stopped", "killed")
        ]
        archives.append(asyncio.run(keep_sharded(directory / "sharded", begins)))
        archives += asyncio.run(keep_administered(directory / "administered", begins))
        folder = releases.folder(releases.level_of(directory / "stopped-1" / "n1" / "data"))
        folder.mkdir()
        for file in (wheel, *archives):
            shutil.copy(file, folder)
        subprocess.run([*GIT, "archive", f"--output={folder / 'examples.zip'}", commit, "examples"], check=True)


def _checkout(commit: str, directory: Path) -> Path:
    archive = subprocess.run([*GIT, "archive", commit], capture_output=True, check=True).stdout
    directory.mkdir()
    subprocess.run(["tar", "x", "-C", directory], input=archive, check=True)
    return directory


async def _keep(directory: Path, begins: tuple[str, ...], size: int, *, killed: bool) -> Path:
    """The archive of a cluster that was filled, and then stopped or killed."""
    with configured(directory, size=size, wrapper=lambda node: begins, settings=SETTINGS) as cluster:
        cluster.start()
        async with cluster.client(timeout=20.0) as client:
            await cluster.until_ready(client)
            contents = await _fill(cluster, client)
            if killed:
                assert all(each.checkpoint_slot < each.applied_slot for each in _replicas(cluster)), "flushed just now"
                cluster.kill()
            else:
                assert set(cluster.terminate().values()) == {0}
    archive = directory.with_suffix(".tar.xz")
    releases.pack(archive, {member.name: member.node.directory / "data" for member in cluster}, contents)
    return archive


async def keep_sharded(directory: Path, begins: tuple[str, ...]) -> Path:
    """Return the archive of a cluster with the contents of `sharded.py`."""
    with configured(directory, wrapper=lambda node: begins) as cluster:
        cluster.start()
        async with cluster.client(timeout=20.0) as client:
            await cluster.until_ready(client)
            contents = await sharded.fill_and_kill(cluster, client)
    archive = directory.with_name(sharded.ARCHIVE)
    releases.pack(archive, {member.name: member.node.directory / "data" for member in cluster}, contents)
    return archive


async def keep_administered(directory: Path, begins: tuple[str, ...]) -> list[Path]:
    """Return the archives of a cluster with the contents of `administered.py`: killed, stopped, and its backup."""
    killed, stopped, backup = map(directory.with_name, (*administered.ARCHIVES, administered.BACKUP))
    with configured(directory, wrapper=lambda node: begins, etcd=True) as cluster:
        cluster.start()
        contents = await administered.fill(cluster, begins, directory / "backup" / "backup.db")
        data = {member.name: member.node.directory / "data" for member in cluster}
        cluster.kill()
        releases.pack(killed, data, contents)

        cluster.start()
        async with cluster.client(timeout=20.0, token=contents["tokens"]["ada"]) as client:
            await cluster.until_ready(client)
        assert set(cluster.terminate().values()) == {0}
        releases.pack(stopped, data, contents)
    releases.pack(backup, {"backup": directory / "backup"}, contents)
    return [killed, stopped, backup]


async def _fill(cluster: Cluster, client: Client) -> Json:
    """What is to be found in the end. Of several nodes one is away at first: it has its state by snapshot."""
    away = list(cluster)[2:]
    for member in away:
        member.kill()
    stages = await fill(client)

    async def checkpointed() -> bool:
        truncated = cluster.has_truncated(0)
        return truncated and all(each.checkpoint_slot == each.applied_slot for each in _replicas(cluster))

    async def installed() -> bool:
        return all("snapshot installed" in member.log_text() for member in away)

    await until(checkpointed, "all that was applied is in the stores, and the logs are truncated")
    for member in away:
        member.start()
    await until(installed, "a snapshot taken by who was away")
    await cluster.until_ready(client)

    with Api(cluster.endpoints[0]) as api:
        written = commands(stages)
        for command in written:
            api.command(command)
        stages.append(await stage(client))
        again = [command for command in written if command.sequence]
        answers = [[MessageToDict(command), answer(api.command(command))] for command in again]
        return {"nodes": len(cluster.members), "stages": stages, "answers": answers, "seen": seen(api, stages)}


def _replicas(cluster: Cluster) -> list[ReplicaStatus]:
    """The replicas of the data group on all nodes that run."""
    return [_replica(member) for member in cluster if member.runs]


def _replica(member: Member) -> ReplicaStatus:
    with Api(member.endpoint) as api:
        return data_replica(api.status())


if __name__ == "__main__":
    main()
