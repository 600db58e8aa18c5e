"""The work queue next to the SDK and the nodes of earlier releases."""

import asyncio
import json
import sys

import pytest

from ostraka import NotUpgraded
from ostraka.recipes.queue.keys import take_id_of
from ostraka.txn import Enqueue
from tests.e2e.commands import output
from tests.e2e.harness import running, until
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]

OLD_WORKER = """
import json, sys, ostraka
assert not hasattr(ostraka, "JobInfo")
with ostraka.Client(sys.argv[1], timeout=60) as client:
    queue, done = client.queue("work"), []
    while queue.size():
        with queue.take(timeout=60) as job:
            done.append([job.id, job.text])
    queue.put("from 0.3")
print(json.dumps(done))
"""


@pytest.fixture(scope="module")
def release_0_3(tmp_path_factory):
    return Release(10, tmp_path_factory.mktemp("release"))


def test_an_old_worker_finishes_the_ready_jobs_and_leaves_the_others(release_0_3, tmp_path):
    async def run():
        async with running(tmp_path / "cluster", size=1) as cluster, cluster.client(timeout=60.0) as client:
            queue = client.queue("work", max_deliveries=2)
            await queue.put("failed")
            for _ in range(2):
                await (await queue.take(0)).release()
            await queue.put("delayed", delay=3600)
            ready = [[await queue.put("released", key="a/claim"), "released"]]
            await (await queue.take(0)).release()
            texts = map(str, range(60))  # The old worker needs several reads.
            ready += [[await queue.put(text, key=text if int(text) % 2 else None), text] for text in texts]
            command = (*release_0_3.command_prefix, sys.executable, "-P", "-c", OLD_WORKER, cluster.endpoints[0])
            assert json.loads(await asyncio.to_thread(output, *command)) == ready
            await queue.put("the key is free", key="a/claim")
            assert [job.text for job in await queue.jobs()] == ["failed", "from 0.3", "the key is free", "delayed"]
            assert (await queue.take(0)).text == "from 0.3"

    asyncio.run(run())


def test_an_old_cluster_rejects_only_what_needs_its_time(release_0_3, tmp_path):
    async def run():
        async with (
            running(tmp_path / "cluster", size=1, wrapper=lambda _: release_0_3.command_prefix) as cluster,
            cluster.client(timeout=60.0) as client,
        ):
            queue = client.queue("work", max_deliveries=1)
            (job_id,) = (await client.txn(then=[Enqueue(queue, "job", key="k")])).results
            assert await queue.put("duplicate", key="k") == job_id
            with pytest.raises(NotUpgraded):
                await queue.put("delayed", delay=1)
            with pytest.raises(NotUpgraded):
                await client.queue("work", backoff=(1, 2)).take(0)
            assert (await queue.stats()).oldest_age is None
            await (await queue.take(0)).release(error="it failed")
            assert [(job.state, job.error, job.time) for job in await queue.jobs()] == [("failed", "it failed", None)]
            assert await queue.retry(job_id)

    asyncio.run(run())


def test_a_worker_changes_to_the_service_when_its_cluster_is_upgraded(tmp_path):
    release, upgraded = Release(11, tmp_path / "release"), set()

    def wrapper(node):
        return () if node.name in upgraded else release.command_prefix

    async def run():
        async with running(tmp_path / "cluster", wrapper=wrapper) as cluster, cluster.client(timeout=60.0) as client:
            queue = client.queue("work", backoff=(1, 2), max_deliveries=1)

            async def gets_a_job_from_a_node():
                waiting = asyncio.ensure_future(queue.take(60))
                job_id = await queue.put("")
                job = await waiting
                assert (job.id, await queue._ack_and_take(job)) == (job_id, None)
                return bool(take_id_of(job._claim.owner))

            for member in cluster:
                assert not await gets_a_job_from_a_node()
                member.kill()
                upgraded.add(member.name)
                member.start()
                await cluster.until_ready(client)
            with pytest.raises(NotUpgraded, match="the permission produce"):
                await client.access.grant("web", "produce", prefix="")

            await client.finish_upgrade()
            await until(gets_a_job_from_a_node, "a job from a node")
            await client.access.grant("web", "produce", prefix="")
            assert await queue.jobs() == []

    asyncio.run(run())
