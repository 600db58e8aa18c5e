"""Workers of today's SDK and of the previous release share a queue."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.e2e.harness import running, until
from tests.e2e.member import KILL_WITH_PARENT, environment

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HANG_S = 120

WORKER = """
import asyncio, sys, time, ostraka, ostraka.aio
from ostraka.txn import Increment

endpoints, kind = sys.argv[1:]

def effects(job):
    return Increment(f"done/{job.id}"), Increment(f"by/{kind}")

def handle(job):
    time.sleep(0.02)
    job.ack(*effects(job))

async def handle_in_task(job):
    await asyncio.sleep(0.02)
    await job.ack(*effects(job))

if kind.endswith("threads"):
    ostraka.Client(endpoints).queue("work", ttl=2, backoff=(0.1, 0.2)).run(handle, concurrency=2)
else:
    asyncio.run(ostraka.aio.Client(endpoints).queue("work", ttl=2).run(handle_in_task, concurrency=2))
"""


def test_workers_of_both_releases_apply_each_job_once_while_leaders_and_workers_are_killed(release, tmp_path):
    prefixes = {"threads": (), "asyncio": (), "released-threads": release.command_prefix}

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
