"""How a node reacts to signals that do not ask it to stop."""

import asyncio
import signal

import pytest

from tests.e2e.harness import configured, until

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_a_node_logs_sighup_and_keeps_serving(tmp_path):
    async def hang_up(cluster):
        async def has_reacted():
            return member.has_exited or "ignored SIGHUP" in member.log_text()

        member = cluster["n1"]
        async with cluster.client() as client:
            await cluster.until_ready(client)
            member.signal(signal.SIGHUP)
            await until(has_reacted, "the node reacts to SIGHUP")

            assert not member.has_exited
            assert (await client.put("key", "value")).revision > 0

    with configured(tmp_path, size=1) as cluster:
        cluster.start()
        asyncio.run(hang_up(cluster))


def test_a_node_logs_its_stacks_on_sigusr1_and_keeps_serving(tmp_path):
    async def dump(cluster):
        async def has_reacted():
            return member.has_exited or all(call in member.log_text() for call in ("_run_event_loop", "_run_jobs"))

        member = cluster["n1"]
        async with cluster.client() as client:
            await cluster.until_ready(client)
            member.signal(signal.SIGUSR1)
            await until(has_reacted, "the node reacts to SIGUSR1")

            assert (await client.put("key", "value")).revision > 0

    with configured(tmp_path, size=1) as cluster:
        cluster.start()
        asyncio.run(dump(cluster))
