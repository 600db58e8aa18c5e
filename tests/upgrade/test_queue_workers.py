"""`Queue.run` and the calls of 0.5 on a queue that workers of 0.3 and 0.4 share."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.e2e.commands import output
from tests.e2e.harness import running, until
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HANG_S = 120

WORKER = """
import asyncio, sys, time, ostraka, ostraka.aio
from ostraka.errors import OstrakaError
from ostraka.txn import Increment

endpoints, kind = sys.argv[1:]
assert hasattr(ostraka.Queue, "run") == (kind in ("threads", "asyncio"))

def effects(job):
    return Increment(f"done/{job.id}"), Increment(f"by/{kind}")

def handle(job):
    time.sleep(0.02)
    job.ack(*effects(job))

async def handle_in_task(job):
    await asyncio.sleep(0.02)
    await job.ack(*effects(job))

if kind == "threads":
    ostraka.Client(endpoints).queue("work", ttl=2, backoff=(0.1, 0.2)).run(handle, concurrency=2)
elif kind == "asyncio":
    asyncio.run(ostraka.aio.Client(endpoints).queue("work", ttl=2).run(handle_in_task, concurrency=2))
else:
    queue = ostraka.Client(endpoints).queue("work", ttl=2)
    while True:
        try:
            with queue.take() as job:
                handle(job)
        except OstrakaError:
            pass
"""

INSPECTING = """
import json, sys, ostraka
assert not hasattr(ostraka.Queue, "run")
with ostraka.Client(sys.argv[1], timeout=60) as client:
    queue = client.queue("work", max_deliveries=1)
    with queue.take(timeout=60) as job:
        print(json.dumps([job.text, job.attempts, [[each.text, each.state, each.error] for each in queue.jobs()]]))
"""


@pytest.fixture(scope="module")
def prefixes(tmp_path_factory):
    """The prefix of the command for each kind of worker."""
    old = {name: Release(level, tmp_path_factory.mktemp("release")) for name, level in (("0.3", 10), ("0.4", 11))}
    return {"threads": (), "asyncio": (), **{name: release.command_prefix for name, release in old.items()}}


def test_a_worker_of_0_4_understands_failed_postponed_and_held_jobs(prefixes, tmp_path):
    async def run():
        async with running(tmp_path / "cluster", size=1) as cluster, cluster.client(timeout=60.0) as client:
            queue = client.queue("work", ttl=3600)
            await queue.put_many(["failed", "held", "postponed"], keys=["a", "b", "c"])
            await (await queue.take(0)).fail("hopeless")
            async with queue.take(0):
                await (await queue.take(0)).postpone(0.1)
                command = (*prefixes["0.4"], sys.executable, "-P", "-c", INSPECTING, cluster.endpoints[0])
                printed = await asyncio.to_thread(output, *command)
            jobs = [["failed", "failed", "hopeless"], ["held", "running", None], ["postponed", "running", None]]
            assert json.loads(printed) == ["postponed", 1, jobs]

    asyncio.run(run())


def test_workers_of_three_releases_apply_each_job_once_while_leaders_and_workers_are_killed(prefixes, tmp_path):
    async def run(stack):
        async with running(tmp_path / "cluster") as cluster, cluster.client(timeout=60.0) as client:
            queue, ids = client.queue("work"), []

            def start(kind):
                program = [sys.executable, "-P", "-c", WORKER, ",".join(cluster.endpoints), kind]
                process = subprocess.Popen([*KILL_WITH_PARENT, *prefixes[kind], *program], env=environment())
                stack.enter_context(process)
                stack.callback(process.kill)
                return process

            async def counts():
                return [row.json() if row else 0 for row in await client.get_many(f"by/{kind}" for kind in prefixes)]

            async def until_all_work():
                before = await counts()

                async def have_progressed():
                    if await queue.size() < 100:
                        ids.extend(await queue.put_many([""] * 100))
                    return all(now > earlier for now, earlier in zip(await counts(), before, strict=True))

                await until(have_progressed, "a job from every worker", HANG_S)

            async def is_empty():
                return not await queue.size()

            workers = {kind: start(kind) for kind in prefixes}
            for kind in prefixes:
                await until_all_work()
                leader = await cluster.leader(client)
                workers[kind].kill()
                leader.kill()
                workers[kind] = start(kind)
                leader.start()
                await cluster.until_ready(client)

            await until_all_work()
            await until(is_empty, "an empty queue", HANG_S)
            done = {row.key.decode(): row.json() async for row in client.range(prefix="done/")}
            assert done == {f"done/{job_id}": 1 for job_id in ids}

    with ExitStack() as stack:
        asyncio.run(run(stack))
