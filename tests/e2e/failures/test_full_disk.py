"""Real nodes on small file systems that become full."""

import asyncio
import shutil
import signal
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from ostraka.errors import OstrakaError, Overloaded
from tests.e2e.harness import SHARD, configured, data_replica, until
from tests.e2e.tools.file_systems import mounted, small_file_system
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MiB = 1 << 20
SEGMENT, RESERVE, DISK = 9 * MiB, 140 * MiB, 260 * MiB
SETTINGS = f"""
[log]
segment_bytes = {SEGMENT}
[store]
flush_interval_ms = 200
[limits]
disk_reserve_bytes = {RESERVE}
"""


@pytest.fixture
def shrink():
    """Return a function that gives a node's data directory a file system of `DISK` bytes."""
    with ExitStack() as mounts:
        yield lambda member: mounts.enter_context(small_file_system(member.node.data, DISK))


async def fill(client):
    """Write until the cluster rejects a write, and return the error."""
    for number in range(DISK // MiB):
        try:
            await client.put(f"data/{number}", bytes(MiB))
        except Overloaded as error:
            return error
    raise AssertionError("no write was rejected")


def test_a_full_cluster_keeps_its_locks_and_recovers_by_deleting_and_compacting(tmp_path, shrink):
    async def scenario(cluster):
        async with cluster.client(timeout=30.0) as admin, cluster.client(timeout=2.0) as client:
            await cluster.until_ready(admin)
            async with admin.lock("primary", timeout=10) as lock:
                assert "free space" in str(await fill(client))
                assert (await client.get("data/0")).value == bytes(MiB)
                leader = await cluster.leader(admin)
                other = next(member for member in cluster if member is not leader)
                await admin.transfer_leader(SHARD, other.name)
                await lock.reacquire()

                async for each in admin.range(prefix="data/", keys_only=True):
                    await admin.delete(each.key)
                await admin.compact(await admin.position())

                async def has_space():
                    statuses = [await admin.status(each) for each in cluster.endpoints]
                    return all(problem.warning for status in statuses for problem in status.problems)

                await until(has_space, "the disks have space again", 60)
                await admin.put("data/0", bytes(MiB), fence=lock)
            assert not [member.name for member in cluster if member.has_exited]

    with configured(tmp_path, settings=SETTINGS) as cluster:
        for member in cluster:
            shrink(member)
        cluster.start()
        asyncio.run(scenario(cluster))


def test_an_overwritten_value_does_not_fill_a_followers_smaller_disk_before_an_upgrade_is_finished(tmp_path, shrink):
    async def scenario(cluster):
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
            small, large, _ = cluster
            old_release.clear()
            for member in cluster:
                member.signal(signal.SIGTERM)
                member.wait()
                member.start()
                await cluster.until_ready(client)
            await client.transfer_leader(SHARD, large.name)

            # Only the small node's requests keep its disk from overflowing, because a follower accepts every entry.
            for _ in range(DISK // MiB):
                await client.put("state", bytes(MiB))
                await until(partial(has_space, small), "the small disk has space", 60)

            events = [each for each in await client.events() if each.kind == "history_discarded"]
            assert {node for each in events for node in each.nodes} == {small.name}
            assert data_replica(await client.status(small.endpoint)).feature_level == releases.PREVIOUS

    async def has_space(member):
        return shutil.disk_usage(member.node.data).free > RESERVE + SEGMENT

    old_release = list(releases.install(releases.wheel(releases.PREVIOUS), tmp_path / "old"))
    with configured(tmp_path, settings=SETTINGS, wrapper=lambda node: tuple(old_release)) as cluster:
        shrink(next(iter(cluster)))
        cluster.start()
        asyncio.run(scenario(cluster))


def test_a_log_on_a_full_volume_of_its_own_rejects_writes_until_space_is_freed(tmp_path):
    async def scenario(cluster):
        async def is_rejected():
            try:
                await client.put("key", "value")
            except Overloaded as error:
                return f"the disk of {log} has" in str(error)
            return False

        async with cluster.client(timeout=1.0) as client:
            await cluster.until_ready(client)
            await client.put("key", "value", timeout=30)
            (log / ".other").write_bytes(bytes(shutil.disk_usage(log).free - SEGMENT))
            await until(is_rejected, "the node rejects writes")
            (log / ".other").unlink()
            await client.put("key", "value", timeout=30)

    with configured(tmp_path, size=1, settings=SETTINGS) as cluster:
        (member,) = cluster
        log = member.node.data / "log"
        with small_file_system(log, 2 * DISK):
            cluster.start()
            asyncio.run(scenario(cluster))


def test_a_new_node_starts_with_its_log_on_a_bind_mount(tmp_path):
    async def scenario(cluster):
        async with cluster.client(timeout=30) as client:
            await cluster.until_ready(client)
            await client.put("key", "value")

    source = tmp_path / "host-log"
    source.mkdir()
    with configured(tmp_path, size=1, settings=SETTINGS) as cluster:
        (member,) = cluster
        with mounted(member.node.data / "log", "--bind", source):
            cluster.start()
            asyncio.run(scenario(cluster))
    assert any(source.glob("*.segment"))


def test_a_node_without_a_free_byte_stops_with_a_short_message(tmp_path, shrink):
    async def has_stopped():
        return member.has_exited

    async def scenario(cluster):
        async with cluster.client(timeout=1.0) as client:
            await cluster.until_ready(client)
            await client.put("key", "value")
            with suppress(OSError):
                (member.node.data / "other").write_bytes(bytes(DISK))
            with suppress(OstrakaError):
                await client.delete("key")
        await until(has_stopped, "the node stops")
        assert member.wait() == 1
        member.start()
        await until(has_stopped, "the node stops again")
        assert member.log_text().count("is full, so the node has stopped") == 2
        assert "Traceback" not in member.log_text()

    with configured(tmp_path, size=1, settings=SETTINGS) as cluster:
        (member,) = cluster
        shrink(member)
        cluster.start()
        asyncio.run(scenario(cluster))
