"""etcd's side of `large_shard.py`: the same keys and operations, on a temporary cluster without a load."""

import asyncio
import json
import os
import random
import shutil
import signal
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.message import Message

from bench import clusters, probe
from bench.clusters import Cluster
from bench.comparison import ETCD, Sample
from bench.data_size import ETCD_QUOTA_BYTES
from bench.operations import REQUEST_SECONDS_MAX, Site, measure_alone, settle, show
from bench.steady_load import VALUE_BYTES, key
from ostraka_server.wire import etcd_pb2

PUTS_PER_TRANSACTION = 100
WRITERS = 8
SNAPSHOT_ENTRIES = 1000
"""etcd's default of 100,000 entries, divided by the puts in each. Otherwise a new member would replay the whole log."""


def measure(site: Site, replayed_changes: int, deleted_range: tuple[str, str]) -> dict[str, Sample]:
    """Load a cluster, and return the duration and the CPU time of each operation."""
    etcdutl = Path(clusters.etcd_server()).with_name("etcdutl")
    if not etcdutl.exists():
        raise RuntimeError(f"{etcdutl} does not exist: set BENCH_ETCD to the output of `bench/etcd/fetch testing`")
    system = clusters.with_variable(clusters.etcd(), f"ETCD_QUOTA_BACKEND_BYTES={ETCD_QUOTA_BYTES}")
    system = clusters.with_variable(system, f"ETCD_SNAPSHOT_COUNT={SNAPSHOT_ENTRIES}")

    with clusters.temporary(system, site.directory) as cluster:
        site.versions[ETCD] = cluster.etcd_version()
        asyncio.run(_fill(cluster, site.keys))
        settle(cluster)

        backup = cluster.data.with_name("backup.db")
        return {
            "replay": measure_alone("etcd's replay", cluster, _replay(cluster, replayed_changes)),
            "check": measure_alone("etcd's check", cluster, _check(cluster)),
            "backup": measure_alone("etcd's backup", cluster, _backup(cluster, backup)),
            "replace": measure_alone("etcd's replacement", cluster, _replace(cluster)),
            "restart": measure_alone("etcd's restart", cluster, probe.restart_all(cluster)),
            "delete": measure_alone("etcd's delete", cluster, _delete(cluster, *deleted_range)),
            "restore": measure_alone("etcd's restore", cluster, _restore(cluster, etcdutl, backup)),
        }


async def _fill(cluster: Cluster, keys: int) -> None:
    leader = cluster.leader()
    starts = iter(range(0, keys, PUTS_PER_TRANSACTION))

    async def write(channel: grpc.aio.Channel) -> None:
        for start in starts:
            if start % 100_000 == 0:
                show(f"loading etcd: {start:,} keys")
            request = etcd_pb2.TxnRequest()
            for number in range(start, min(start + PUTS_PER_TRANSACTION, keys)):
                put = etcd_pb2.PutRequest(key=key(number).encode(), value=random.randbytes(VALUE_BYTES))
                request.success.add(request_put=put)
            await _call(channel, "KV/Txn", request)

    async with probe.connect(leader) as channel:
        await asyncio.gather(*(write(channel) for _ in range(WRITERS)))


async def _replay(cluster: Cluster, changes: int) -> None:
    leader = cluster.leader()
    revision = int((await _administer(leader, "maintenance/status"))["header"]["revision"])
    first = revision - changes // PUTS_PER_TRANSACTION + 1
    create = etcd_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=first)

    async for data in _stream(leader, "Watch/Watch", etcd_pb2.WatchRequest(create_request=create)):
        events = etcd_pb2.WatchResponse.FromString(data).events
        if events and events[-1].kv.mod_revision == revision:
            return
    raise RuntimeError("etcd has ended the watch before its last change")


async def _check(cluster: Cluster) -> None:
    async def hash_of(endpoint: str) -> int:
        async with probe.connect(endpoint) as channel:
            response = await _call(channel, "Maintenance/HashKV", etcd_pb2.HashKVRequest())
        return etcd_pb2.HashKVResponse.FromString(response).hash

    hashes = await asyncio.gather(*map(hash_of, cluster.endpoints.split(",")))
    if len(set(hashes)) > 1:
        raise RuntimeError(f"etcd's members have different hashes: {hashes}")


async def _backup(cluster: Cluster, path: Path) -> None:
    with path.open("wb") as file:
        async for data in _stream(cluster.leader(), "Maintenance/Snapshot", etcd_pb2.Empty()):
            file.write(etcd_pb2.SnapshotResponse.FromString(data).blob)
        file.flush()
        os.fsync(file.fileno())


async def _replace(cluster: Cluster) -> None:
    """Replace a follower with an empty member. The supervisor starts that member when it is resumed."""
    leader, follower = cluster.leader_and_follower()
    (member,) = [each for each in await _members(leader) if each["clientURLs"] == [f"http://{follower}"]]

    with clusters.frozen(cluster.supervisor_pid):
        os.kill(cluster.pid_of(follower), signal.SIGKILL)
        await _administer(leader, "cluster/member/remove", ID=member["ID"])
        await _administer(leader, "cluster/member/add", peerURLs=member["peerURLs"])
        shutil.rmtree(cluster.data / member["name"])
    await probe.until_all_serve(cluster)


async def _delete(cluster: Cluster, start: str, end: str) -> None:
    async with probe.connect(cluster.leader()) as channel:
        await _call(channel, "KV/DeleteRange", etcd_pb2.DeleteRangeRequest(key=start.encode(), range_end=end.encode()))


async def _restore(cluster: Cluster, etcdutl: Path, backup: Path) -> None:
    """Replace the data of every member with the backup, and wait until all serve."""
    urls = {each["name"]: each["peerURLs"][0] for each in await _members(cluster.leader())}
    initial_cluster = ",".join(f"{name}={url}" for name, url in urls.items())

    async def restore_member(name: str) -> None:
        shutil.rmtree(cluster.data / name)
        options = (
            f"--name={name}",
            f"--data-dir={cluster.data / name}",
            f"--initial-cluster={initial_cluster}",
            f"--initial-advertise-peer-urls={urls[name]}",
        )
        process = await asyncio.create_subprocess_exec(
            etcdutl, "snapshot", "restore", backup, *options, stdout=sys.stderr
        )
        if status := await process.wait():
            raise RuntimeError(f"`etcdutl snapshot restore` exited with {status}")

    with clusters.frozen(cluster.supervisor_pid):
        for pid in cluster.pids:
            os.kill(pid, signal.SIGKILL)
        await asyncio.gather(*map(restore_member, urls))
    await probe.until_all_serve(cluster)


async def _members(endpoint: str) -> Any:
    return (await _administer(endpoint, "cluster/member/list"))["members"]


async def _administer(endpoint: str, method: str, **fields: object) -> Any:
    """Call etcd's JSON gateway. Raises RuntimeError with etcd's message."""

    def post() -> Any:
        body = json.dumps(fields).encode()
        try:
            with urllib.request.urlopen(f"http://{endpoint}/v3/{method}", body, REQUEST_SECONDS_MAX) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise RuntimeError(f"etcd has rejected {method}: {error.read().decode()}") from error

    return await asyncio.to_thread(post)


async def _call(channel: grpc.aio.Channel, method: str, request: Message) -> bytes:
    rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/etcdserverpb.{method}")
    return await rpc(request.SerializeToString(), timeout=REQUEST_SECONDS_MAX)


async def _stream(endpoint: str, method: str, request: Message) -> AsyncIterator[bytes]:
    async with grpc.aio.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        rpc: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/etcdserverpb.{method}")
        async for response in rpc(request.SerializeToString()):
            yield response
