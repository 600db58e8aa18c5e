"""`ostraka.testing.Cluster` injects real faults, recovers from them, and leaves nothing behind."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from random import Random

import pytest

import ostraka
from ostraka._util import extras
from ostraka.testing import Cluster, ClusterError
from ostraka.testing._baseline import Baseline, Stored
from ostraka.testing._cleanup import restore
from ostraka.testing._devcluster import ports

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def shared():
    with Cluster(split_at=["m"]) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.reset()
    return shared


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The directory in which clusters create their own directories."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_a_killed_leader_is_replaced_and_restarts_with_its_data(cluster):
    client = cluster.client(timeout=60)
    client.put("z", "kept")
    old = cluster.leader("z")
    old.kill()
    with pytest.raises(ProcessLookupError):
        os.kill(old.pid, 0)
    assert cluster.leader("z") is not old
    cluster.wait_until_healthy()
    for action in (old.pause, old.resume):
        with pytest.raises(ClusterError, match=r"because it was killed: call restart\(\) first"):
            action()
    old.restart()
    cluster.wait_until_healthy()
    assert client.status(old.endpoint).ready
    assert client.get("z").value == b"kept"


def test_the_leader_is_that_of_the_shard_of_the_key(cluster, monkeypatch):
    statuses = cluster._statuses()
    for status in statuses.values():  # Real leaders move when the cluster balances them.
        for replica in status.replicas:
            replica.leader_node = f"n{replica.shard + 1}"
    monkeypatch.setattr(cluster, "_statuses", lambda: statuses)
    assert [cluster.leader(key).name for key in (b"", "l", "m", b"\xff")] == ["n2", "n2", "n3", "n3"]


def test_a_paused_leader_does_not_respond_until_it_is_resumed(cluster):
    client, old = cluster.client(timeout=60), cluster.leader()
    old.pause()
    old.pause()
    with pytest.raises(ostraka.OstrakaError):
        client.status(old.endpoint, timeout=0.2)
    assert (old.state, cluster.leader().state) == ("paused", "running")
    old.resume()
    cluster.wait_until_healthy()
    assert cluster.client().status(old.endpoint).header.node == old.name


def test_an_expired_lease_loses_its_keys_in_all_shards(cluster):
    client = cluster.client(timeout=60)
    lease = client.lease(ttl=600)
    lease.grant()
    for key in "az":
        client.put(key, "v", lease=lease)
    cluster.expire_lease(lease)
    assert (list(client.range(prefix="")), lease.renew(), lease.lost) == ([], 0, True)
    for absent in (lease.id, 0):
        with pytest.raises(ClusterError, match="was not granted or has already ended"):
            cluster.expire_lease(absent)


def test_a_broken_lock_fences_its_holder_also_in_a_coroutine(cluster):
    async def main():
        async with cluster.aio_client(timeout=60) as client:
            lock = client.lock(b"\xffjob", timeout=600)
            await lock.acquire()
            cluster.break_lock(lock)
            with pytest.raises(ostraka.Fenced):
                await client.put("a", "v", fence=lock)

    asyncio.run(main())
    with pytest.raises(ClusterError, match="nobody holds it"):
        cluster.break_lock(b"\xffjob")


@pytest.mark.long
def test_a_reset_undoes_everything_that_a_test_has_left(cluster):
    client = cluster.client(timeout=60)
    for number in range(18):
        client.put(f"large/{number}", bytes(1_000_000))
    client.put(b"\x00", "first")
    client.put(b"\xff" * 4096, "last", ttl=600)
    client.lease(ttl=600).grant(renew=False)
    client.lock("job", timeout=600, renew=False).acquire()
    cluster.nodes[0].kill()
    cluster.nodes[1].pause()
    for call in (cluster.wait_until_healthy, cluster.leader, lambda: cluster.break_lock("job")):
        with pytest.raises(ClusterError, match="only 1 of 3 nodes are running"):
            call()

    cluster.reset()

    with pytest.raises(ostraka.ClientClosed):
        client.get("a")
    client = cluster.client(timeout=60)
    assert [node.state for node in cluster.nodes] == ["running"] * 3
    assert (list(client.range(prefix="")), client.leases(), client.lock("job").locked()) == ([], [], False)


@pytest.mark.long
def test_a_reset_restores_the_keys_of_fixtures_in_batches(cluster, monkeypatch):
    keys = {b"%d" % number: Stored(b"seeded", 600.0 if number % 2 else None) for number in range(10)}
    client = cluster.client(timeout=60)
    unchanged = client.put("0", "seeded").revision
    client.put("2", "changed")

    with monkeypatch.context() as patch:
        patch.setattr(ostraka.Client, "put", lambda *_, **__: pytest.fail("each put waits for a round of consensus"))
        restore(client, Baseline(keys))

    rows = {row.key: (row.value, client.ttl(row.key) <= 600) for row in client.range(prefix="")}
    assert rows == {key: (stored.value, bool(stored.ttl)) for key, stored in keys.items()}
    assert client.get("0").mod_revision == unchanged


def test_a_reset_frees_a_lock_that_has_waiters(cluster):
    async def main():
        async with cluster.aio_client(timeout=60) as client:
            await client.lock("job", timeout=600).acquire()
            waiters = [asyncio.create_task(client.lock("job", timeout=600).acquire()) for _ in range(2)]
            while (await client.lock("job").info()).waiter_count < 2:
                pass
            cluster.reset()
            info = await client.lock("job").info()
            for waiter in waiters:
                waiter.cancel()
            await asyncio.wait(waiters)
            return info

    info = asyncio.run(main())
    assert (info.HasField("holder"), info.waiter_count) == (False, 0)


@pytest.mark.long
def test_a_cluster_with_more_nodes_than_replicas_can_be_reset_after_a_move():
    with Cluster(4, replicas=3, zones=2) as cluster:
        client = cluster.client(timeout=60)
        assert [member.zone for member in client.members().members] == ["z1", "z2", "z1", "z2"]
        client.put("key", "value")
        old = cluster.leader().name
        (shard,) = client.shards().shards
        (spare,) = {node.name for node in cluster.nodes} - set(shard.replica_nodes)
        client.move_replica(1, old, spare, wait_timeout=60)
        assert cluster.leader().name != old
        cluster.reset()
        client = cluster.client(timeout=60)
        assert client.get("key") is None


@pytest.mark.long
def test_a_failure_shows_the_logs_and_leaves_nothing(temporary, monkeypatch):
    monkeypatch.setenv("OSTRAKA_MISSPELLED", "a node would reject this variable")
    with pytest.raises(KeyError) as failure, Cluster(1) as cluster:  # noqa: PT012
        cluster.nodes[0].pause()
        raise KeyError
    (note,) = failure.value.__notes__
    assert "log of n1 (paused):" in note and "listening" in note and "n1 is now paused" in note
    assert list(temporary.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.kill(cluster.nodes[0].pid, 0)
    for call in (cluster.client, cluster.leader, cluster.reset, cluster.nodes[0].restart):
        with pytest.raises(ClusterError, match="cluster is closed"):
            call()


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "problem", "logged"),
    [
        ({"settings": {"limits.misspelled": 1}}, "n1 exited unexpectedly", "OSTRAKA_LIMITS_MISSPELLED"),
        ({"timeout": 0.001}, "did not start after 0.001 s", "log of n1 (running)"),
    ],
)
def test_a_failed_start_shows_the_logs_and_leaves_nothing(temporary, options, problem, logged):
    with pytest.raises(ClusterError, match=problem) as failure:
        Cluster(1, **options)
    assert logged in failure.value.__notes__[0]
    assert list(temporary.iterdir()) == []


@pytest.mark.long
def test_the_start_is_repeated_if_another_program_takes_a_port(monkeypatch):
    with socket.create_server((ports.HOST, 0)) as other:
        taken = [other.getsockname()[1]]

        @contextmanager
        def reserved(count):
            with ports.reserved(count) as free:
                yield [*free[1:], taken.pop()] if taken else free

        monkeypatch.setattr("ostraka.testing._cluster.reserved", reserved)
        with Cluster(1) as cluster:
            assert (taken, cluster.leader().name) == ([], "n1")


def test_reserved_ports_are_not_chosen_again(monkeypatch):
    seed = Random().random()
    monkeypatch.setattr(ports, "Random", lambda: Random(seed))
    with ports.reserved(3) as first:
        assert set(ports.find_free(3)).isdisjoint(first)


KILLED = """
import os, signal, sys
from ostraka.testing import Cluster

with Cluster(1) as cluster:
    if not (child := os.fork()):
        cluster.close()
        os._exit(0)
    os.waitpid(child, 0)
    cluster.client().put("the cluster survives", "a close in a forked process")
    cluster.nodes[0].pause()
    if not os.fork():  # This process outlives its parent, and keeps the watchdog's pipe open.
        os.close(1), os.close(2)
        os.read(int(sys.argv[1]), 1)
        os._exit(0)
    print(cluster.endpoints, len(os.listdir(os.environ["TMPDIR"])), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
def test_nothing_is_left_when_the_test_process_is_killed(tmp_path):
    reader, writer = os.pipe()
    with open(reader), open(writer, "w"):
        # The watchdog inherits standard error, so this returns when the watchdog has finished.
        done = subprocess.run(
            [sys.executable, "-c", KILLED, str(reader)],
            env=os.environ | {"TMPDIR": str(tmp_path)},
            pass_fds=[reader],
            capture_output=True,
            text=True,
        )
    assert done.returncode == -signal.SIGKILL, done.stderr
    endpoint, directories = done.stdout.split()
    assert (directories, list(tmp_path.iterdir())) == ("1", [])
    assert ports.in_use([int(endpoint.partition(":")[2])]) == []


def test_a_missing_extra_is_named(monkeypatch):
    monkeypatch.setattr(extras, "find_spec", lambda module: None if module == "sortedcontainers" else module)
    with pytest.raises(ClusterError, match=r"sortedcontainers not found.*pip install 'ostraka\[server\]'"):
        Cluster()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"nodes": 0}, "nodes must be between 1 and 9"),
        ({"replicas": 5}, "at most the number of nodes"),
        ({"zones": 0}, "zones must be between"),
        ({"nodes": "3"}, "nodes must be between 1 and 9"),
        ({"split_at": [""]}, "only non-empty strings"),
        ({"split_at": ["etcd/m"], "etcd": True}, "must not divide etcd's keys"),
        ({"split_at": [1]}, "only non-empty strings"),
        ({"split_at": [b"\xff"]}, "valid UTF-8"),
        ({"timeout": 0}, "timeout must be positive"),
        ({"settings": {"listen_client": "127.0.0.1:0"}}, "chooses the setting 'listen_client' itself"),
        ({"settings": {"tls.cert": "node.crt"}}, "chooses the setting 'tls.cert' itself"),
    ],
)
def test_invalid_options_are_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        Cluster(**options)
