"""Nodes of real clusters are added, replaced, removed and moved through the command line."""

import asyncio
import shutil
import signal

import pytest

from ostraka_cli.common.exits import Exit
from tests.e2e.checkers.history_check import prove
from tests.e2e.commands import OSTRAKA, output, run
from tests.e2e.harness import configured
from tests.e2e.scenarios.membership import REMOVED, SETTINGS, Operator, exits_as_removed, replace_every_node
from tests.e2e.scenarios.upgrade import TODAY, end_node, replicas_agree
from tests.e2e.workloads.load import BACKGROUND_PAUSE_S, Load
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.first]


@pytest.mark.long
def test_a_dead_a_wiped_and_a_running_node_are_replaced_under_load(tmp_path):
    figures = asyncio.run(
        replace_every_node(tmp_path / "run", rounds=1, callers=4, records_max=2000, pause_s=BACKGROUND_PAUSE_S)
    )
    assert len(figures["replacements s"]) == 3


@pytest.mark.long
def test_one_node_grows_to_three_with_tls_and_survives_a_change_of_all_addresses(tmp_path):
    certs = tmp_path / "certs"

    async def add(name):
        output(OSTRAKA, "certs", str(certs), "--node", name)
        await operator.admit(cluster.join(name, through=cluster["n1"]), "add", name)

    async def grow():
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.split("city/M")
            await operator.load_cities(500)
            async with Load(client, "load/", callers=5, pause_s=BACKGROUND_PAUSE_S) as load:
                await add("n2")
                assert await operator.voters() == {"n1"}
                await add("n3")
                assert await operator.voters() == {"n1", "n2", "n3"}
            await prove(load, tmp_path / "history.jsonl")

    async def move():
        assert set(cluster.terminate().values()) == {0}
        previous = None
        for name in list(cluster.members):  # Each node is given at most one address of another node.
            cluster.retire(name)
            previous = cluster.prepare_join(name, through=previous)
        cluster.start()
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await replicas_agree(cluster, client)
            assert sorted(each.client_address for each in (await client.members()).members) == sorted(cluster.endpoints)

    async def lose_the_founder():
        cluster.retire("n1").kill()
        await operator.check_cities()

    output(OSTRAKA, "certs", str(certs), "--node", "n1")
    with configured(tmp_path / "cluster", size=1, certs=certs) as cluster:
        operator = Operator(cluster)
        cluster.start()
        for step in (grow, move, lose_the_founder):
            asyncio.run(step())


def test_the_data_directory_of_a_removed_node_is_rejected(tmp_path):
    async def remove():
        async with cluster.client() as client:
            await cluster.until_ready(client)
        await operator.admit(cluster.join("n2", through=cluster["n1"]), "add", "n2")
        removed = cluster.retire("n2")
        removed.kill()
        await operator.run("node", "remove", "n2", "--wait-timeout=60")
        removed.start()  # The node was down, so it learns of its removal from the cluster.
        await exits_as_removed(removed)
        return removed

    with configured(tmp_path / "cluster", size=1, settings=SETTINGS) as cluster:
        operator = Operator(cluster)
        cluster.start()
        removed = asyncio.run(remove())
    alone = run(OSTRAKA, "serve", "--config", str(removed.node.config_file))
    assert alone.returncode == Exit.REFUSED
    assert REMOVED in alone.stderr
    assert f"{removed.node.directory / 'data'} is no longer needed" in alone.stderr


@pytest.mark.long
def test_the_previous_release_is_upgraded_with_a_dead_node_which_is_then_replaced(tmp_path):
    old_release = releases.install(releases.wheel(releases.PREVIOUS), tmp_path / "old")
    runs = dict.fromkeys(("n1", "n2", "n3"), old_release)

    async def upgrade(client):
        await cluster.until_ready(client)
        await client.split("city/M")
        await operator.load_cities(500)
        lost = cluster.retire("n3")
        lost.kill()
        shutil.rmtree(lost.node.directory)
        for member in cluster:
            await end_node(member, signal.SIGTERM)
            del runs[member.name]
            member.start()
            await cluster.until_ready(client)

    async def replace(client):
        rejected = await asyncio.to_thread(run, OSTRAKA, f"--endpoints={cluster.endpoints[0]}", "upgrade", "--finish")
        assert rejected.returncode != 0
        assert "--without n3" in rejected.stderr
        async with Load(client, "load/", callers=5, pause_s=BACKGROUND_PAUSE_S) as load:
            await operator.run("upgrade", "--finish", "--without", "n3")
            await operator.admit(cluster.join("n4", through=cluster["n1"]), "replace", "n3", "n4")
        await prove(load, tmp_path / "history.jsonl")
        assert await operator.voters() == {"n1", "n2", "n4"}
        await replicas_agree(cluster, client)

    async def scenario():
        async with cluster.client() as client:
            await upgrade(client)
            await replace(client)
        cluster.retire("n1").kill()  # The cluster tolerates a failure again.
        await operator.check_cities()

    with configured(tmp_path / "cluster", wrapper=lambda node: runs.get(node.name, TODAY)) as cluster:
        operator = Operator(cluster)
        cluster.start()
        asyncio.run(scenario())
