"""The work queue of the blocking client, against a real node."""

import asyncio
import gc
import itertools
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from ostraka import Client, JobLost, QueueEmpty
from ostraka._blocking import queue as sync_queue
from ostraka.errors import ClientClosed
from ostraka.txn import Enqueue, Increment
from tests.client.internals import lease_of_job
from tests.e2e.clients.queue_fixtures import HANG_S, LONG_TTL_S
from tests.e2e.clients.queue_fixtures import client as client
from tests.e2e.clients.queue_fixtures import cluster as cluster

pytestmark = pytest.mark.e2e


@pytest.fixture
def queue(client, request):
    return client.queue(request.node.name, ttl=LONG_TTL_S, backoff=None, max_deliveries=None)


def test_threads_acknowledge_every_job_once(client, queue):
    def work():
        with suppress(QueueEmpty):
            while True:
                with queue.take(timeout=0) as job:
                    job.ack(Increment("sum", job.json()))

    assert [queue.put(str(number)) for number in range(50)] == list(range(1, 51))
    with ThreadPoolExecutor(4) as pool:
        for worker in [pool.submit(work) for _ in range(4)]:
            worker.result()
    assert (client.get("sum").json(), queue.size()) == (sum(range(50)), 0)


def test_a_block_acknowledges_unless_it_raises(queue):
    job_id = queue.put("text")
    with pytest.raises(KeyError), queue.take():
        raise KeyError
    with queue.take(timeout=0) as job:
        assert (job.id, job.value, job.text, job.deliveries, job.lost) == (job_id, b"text", "text", 2, False)
        assert repr(job) == f"<ostraka job 1 of queue {queue.name!r}, delivery 2>"
    assert queue.size() == 0


def test_a_late_acknowledgement_is_rejected(client, queue):
    queue.put("")
    with pytest.raises(JobLost), queue.take() as job:
        client.lease(id=lease_of_job(job).id).revoke()
    assert job.lost
    assert queue.take(timeout=0).deliveries == 2


def test_closing_the_client_releases_its_job_without_hiding_the_exception_of_the_block(cluster, queue):
    queue.put("")
    other = Client(cluster.endpoints, timeout=HANG_S)
    same_queue = other.queue(queue.name, ttl=LONG_TTL_S, backoff=None, max_deliveries=None)
    with pytest.raises(KeyError), same_queue.take() as job:  # noqa: PT012
        other.close()
        raise KeyError
    with pytest.raises(ClientClosed):
        job.ack()
    assert queue.take(timeout=HANG_S).deliveries == 2


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_an_interrupt_at_any_line_of_take_leaves_the_job_available(queue):
    queue.put("")
    for lines in itertools.count():
        remaining = itertools.count(lines, -1)

        def interrupt(frame, event, argument, remaining=remaining):
            if event == "line" and next(remaining) == 0:
                raise KeyboardInterrupt
            return interrupt if frame.f_code.co_name in ("take", "run") else None

        before = sys.gettrace()
        try:
            sys.settrace(interrupt)
            job = queue.take()
            break
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(before)
        queue.take(timeout=HANG_S).release()
    job.ack()
    gc.collect()  # A coroutine that was interrupted before its submission warns now, and not in a later test.
    assert lines > 10


def test_a_block_that_ends_without_its_exit_stops_the_renewal(queue, monkeypatch):
    def interrupted(*arguments):
        raise KeyboardInterrupt

    monkeypatch.setattr(vars(sync_queue.Job)["__exit__"], "_method", interrupted)
    queue.put("")
    with suppress(KeyboardInterrupt), queue.take() as job:
        in_use = lease_of_job(job).in_use
        assert in_use()
    assert not in_use()


FORKING = """
import os, ostraka
queue = ostraka.Client(os.environ["ENDPOINT"], timeout=60).queue("forked", ttl=3600)
queue.put("first"), queue.put("second")
with queue.take() as job:
    if child := os.fork():
        os.waitpid(child, 0)
    print(job.lost, queue.size(), flush=True)
if not child:
    with queue.take() as own:
        print(own.text, flush=True)
    os._exit(0)
print(queue.size())
"""


def test_a_child_process_takes_its_own_jobs_and_leaves_the_job_of_its_parent(cluster):
    program = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING]
    settings = os.environ | {"ENDPOINT": cluster.endpoints[0]}
    printed = subprocess.check_output(program, env=settings, text=True, timeout=HANG_S)
    assert printed.splitlines() == ["True 2", "second", "False 1", "0"]


def test_the_blocking_classes_delay_fail_retry_and_enqueue(client, queue):
    limited = client.queue(queue.name, ttl=LONG_TTL_S, backoff=(3600, 3600), max_deliveries=2)
    client.transact(lambda tx: tx.enqueue(limited, "job", key="k"))
    with pytest.raises(KeyboardInterrupt), limited.take(timeout=0):
        raise KeyboardInterrupt
    limited.take(timeout=0).release(delay=0.01, error="first")
    with pytest.raises(KeyError), limited.take(timeout=HANG_S) as job:
        raise KeyError("second")
    assert (job.deliveries, job.attempts, limited.job(job.id).error) == (3, 2, "KeyError: 'second'")
    assert limited.retry_failed() == 1
    limited.take(timeout=0).ack(Enqueue(limited, "next", delay=3600))
    assert [(each.text, each.state) for each in limited.jobs()] == [("next", "delayed")]


@pytest.mark.long
def test_jobs_of_the_largest_size_are_claimed_delayed_and_retried_concurrently(cluster):
    async def run():
        async with cluster.client(timeout=HANG_S) as client:
            queue = client.queue("large", ttl=LONG_TTL_S, backoff=(0.01, 0.01), max_deliveries=2)
            for number in range(5):
                await queue.put(bytes(1 << 20), key=str(number) * 512)
            for _ in range(2):
                jobs = await asyncio.gather(*(queue.take() for _ in range(5)))
                await asyncio.gather(*(job.release() for job in jobs))
            assert await queue.retry_failed() == 5

    asyncio.run(run())
