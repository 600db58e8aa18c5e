"""The test kit takes away everything that a program can hold, and reports a node that does not come back."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

import ostraka
from ostraka.testing import Cluster, ClusterError
from ostraka.testing._devcluster import ports

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.fixture(scope="module")
def shared():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.reset()
    return shared


@pytest.mark.parametrize("fault", ["break_lock", "expire_lease"])
def test_a_job_whose_claim_is_taken_away_is_delivered_again(cluster, fault):
    queue = cluster.client(timeout=60).queue("jobs", ttl=600)
    queue.put("job")
    job = queue.take()
    getattr(cluster, fault)(job)
    with queue.take(timeout=60) as again:
        with pytest.raises(ClusterError, match="has already ended"):
            getattr(cluster, fault)(job)
        with pytest.raises(ostraka.JobLost):
            job.ack()
        assert again.deliveries == 2


@pytest.mark.parametrize("fault", ["break_lock", "expire_lease"])
def test_an_object_that_another_thread_holds_is_taken_away(cluster, fault):
    client, take_away = cluster.client(timeout=60), getattr(cluster, fault)
    lock, election = client.lock("lock", timeout=600), client.election("election", timeout=600)
    semaphore, rwlock = client.semaphore("s", 2, timeout=600, label="me"), client.rwlock("rw", timeout=600, label="me")
    lease = client.lease(ttl=600)
    with ThreadPoolExecutor(1) as worker:
        for acquire in (lock.acquire, election.campaign, *[semaphore.acquire] * 2, rwlock.read().acquire, lease.grant):
            worker.submit(acquire).result()
        assert (semaphore.holders(), rwlock.holders(), rwlock.contenders()) == (["me", "me"], ["me"], ["me"])
        for held in (lock, election, semaphore, rwlock, lease):
            take_away(held)
            with pytest.raises(ClusterError):
                take_away(held)
    assert client.leases() == []
    with pytest.raises(TypeError, match="expected a lock"):
        take_away(client.queue("jobs"))


def test_a_lost_lock_or_its_fence_does_not_break_the_next_holder(cluster):
    client = cluster.client(timeout=60)
    first = client.lock("lock", timeout=600, renew=False)
    first.acquire()
    cluster.break_lock(fence := first.fence)
    with client.lock("lock", timeout=600) as second:
        for stale in (first, fence):
            with pytest.raises(ClusterError, match="another holder"):
                cluster.break_lock(stale)
        assert second.owned()


def test_a_node_whose_port_was_taken_is_not_restarted(cluster):
    node = cluster.nodes[0]
    node.kill()
    port = int(node.endpoint.rpartition(":")[2])
    with socket.create_server((ports.HOST, port)), pytest.raises(ClusterError, match=f"port {port} is in use"):
        cluster.heal()
    assert node.state == "killed"


def test_a_wait_fails_if_a_node_exits_during_its_last_attempt(cluster, monkeypatch):
    def crash():
        cluster.nodes[0]._process.kill()
        cluster.nodes[0]._process.wait()

    monkeypatch.setattr(cluster, "_healthy_shards", crash)
    with pytest.raises(ClusterError, match="n1 exited unexpectedly"):
        cluster.heal()


def test_the_status_of_another_cluster_does_not_count(cluster, monkeypatch):
    monkeypatch.setattr(cluster, "_id", cluster._id ^ 1)
    monkeypatch.setattr(cluster, "_timeout", 0)
    monkeypatch.setattr("ostraka.testing._cluster.STATUS_TIMEOUT_S", 60)
    with pytest.raises(ClusterError, match="another program responds at the address of n1"):
        cluster.wait_until_healthy()
