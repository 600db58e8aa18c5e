"""`Cluster.advance_time` expires what nobody renews, makes delayed jobs due, and disturbs nothing else."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import pytest

import ostraka
from ostraka.testing import Cluster, ClusterError

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HOUR, DAY = 3600, 86400
HOLDER = """
import sys, ostraka
client = ostraka.Client(sys.argv[1], timeout=60)
with client.lock("held", timeout=float(sys.argv[2])), client.queue("jobs").take(timeout=60):
    print("holding", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def shared():
    with Cluster(split_at=["m"]) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.reset()
    return shared


@pytest.fixture
def client(cluster):
    return cluster.client(timeout=60)


def test_the_ttls_of_keys_run_down_in_all_shards_without_a_new_revision(cluster, client):
    for key, ttl in {"a": DAY, "z": DAY, "short": 50, "long": 2 * DAY, "permanent": None}.items():
        client.put(key, "value", ttl=ttl)
    before = client.get("long")
    cluster.advance_time(timedelta(days=1))
    assert [row.key for row in client.range(prefix="")] == [b"long", b"permanent"]
    assert DAY - HOUR < client.ttl("long") <= DAY and client.get("long") == before


def test_more_keys_expire_than_one_request_or_one_log_entry_can_handle(cluster, client):
    client.put_many({f"key/{number}": "value" for number in range(5000)}, ttl=DAY)
    with ThreadPoolExecutor(50) as threads:
        list(threads.map(lambda number: client.put(f"own/{number}", "value", ttl=DAY), range(4200)))
    cluster.advance_time(DAY)
    assert client.count(prefix="") == 0


def test_a_lease_keeps_its_ttl_for_the_next_renewal(cluster, client):
    lease = client.lease(ttl=DAY)
    lease.grant(renew=False)
    client.put_many({"a": "value", "z": "value"}, lease=lease)
    cluster.advance_time(20 * HOUR)
    lease.renew()
    cluster.advance_time(20 * HOUR)
    assert client.count(prefix="") == 2
    cluster.advance_time(4 * HOUR)
    assert client.count(prefix="") == 0


def test_what_this_process_renews_survives_and_waiting_calls_continue(cluster, client):
    jobs, leader = client.queue("jobs"), cluster.leader()
    jobs.put("running")
    assert client.lock("unrenewed", timeout=50, renew=False).acquire()
    with client.lock("lock", timeout=HOUR) as lock, client.lease(ttl=HOUR) as lease, jobs.take() as job:
        client.put("registered", "value", lease=lease)
        with ThreadPoolExecutor() as threads:
            waiter = threads.submit(cluster.client().lock("unrenewed", thread_local=False).acquire, blocking_timeout=40)
            cluster.advance_time(400 * DAY)
            assert waiter.result()
        client.put("fenced", "value", fence=lock)
        assert client.get("registered") and job.deliveries == 1
    assert jobs.size() == 0 and leader.state == "running"


@contextmanager
def holder(cluster, client, lock_timeout):
    """Run a process that holds a lock and a job."""
    client.queue("jobs").put("running")
    command = [sys.executable, "-c", HOLDER, cluster.endpoints, str(lock_timeout)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"holding\n"
        yield process


def test_what_another_process_renews_survives_until_that_process_dies(cluster, client):
    with holder(cluster, client, 10) as process:
        cluster.advance_time(DAY)
        assert len(client.leases()) == 2
        process.kill()
    cluster.advance_time(DAY)
    assert client.leases() == []


def test_a_long_lock_of_another_process_survives_if_it_is_named(cluster, client):
    with holder(cluster, client, HOUR) as process:
        cluster.advance_time(DAY, keep=["held"])
        assert client.lock("held").locked()
    assert process.returncode == 0


def test_a_delayed_job_wakes_a_waiting_worker_and_keeps_its_deduplication_key(cluster, client):
    jobs = client.queue("a/b")
    later = jobs.put("later", delay=2 * DAY, key="later")
    jobs.put("sooner", delay=DAY)
    with ThreadPoolExecutor() as threads:
        taken = threads.submit(jobs.take, timeout=60)
        cluster.advance_time(DAY)
        with taken.result() as job:
            assert job.text == "sooner"
    assert jobs.put("duplicate", key="later") == later

    jobs.put("new", delay=HOUR)  # Its delay counts from now, and not from before the first day.
    with pytest.raises(ostraka.QueueEmpty):
        jobs.take(timeout=0)


def test_it_works_with_access_control_and_after_the_loss_of_a_leader(cluster, client):
    cluster.client(token=cluster.add_user("shop", prefix="")).put("a", "value", ttl=DAY)
    cluster.leader("a").kill()
    cluster.advance_time(DAY)
    cluster.heal()
    assert client.get("a") is None


def test_it_rejects_an_invalid_duration_and_needs_a_majority(cluster):
    for duration in (-1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="duration must be"):
            cluster.advance_time(duration)
    cluster.nodes[0].kill()
    cluster.nodes[1].kill()
    with pytest.raises(ClusterError, match="only 1 of 3 nodes"):
        cluster.advance_time(1)
