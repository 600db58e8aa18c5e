"""Clusters of real processes in which each shard is on three of six nodes."""

import asyncio
import sys
from uuid import uuid4

import pytest

from ostraka import OstrakaError
from tests.e2e.checkers.history_check import prove
from tests.e2e.commands import output
from tests.e2e.harness import SHARD, configured, until
from tests.e2e.scenarios.membership import WAIT, Operator
from tests.e2e.scenarios.scale_out import SETTINGS, grow_and_shrink, stored_shards, until_placed, voters_by_shard
from tests.e2e.scenarios.upgrade import TODAY, replicas_agree
from tests.e2e.tools.grpcurl import check_every_rpc
from tests.e2e.workloads.load import BACKGROUND_PAUSE_S, Load
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.first]

BOUNDARY = "m"
SHARDS = 2


@pytest.fixture(scope="module")
def six_nodes(tmp_path_factory):
    """A cluster with two shards. Use it through `arranged`."""

    async def split():
        async with cluster.client(timeout=30) as client:
            await _until_all_are_ready(cluster, client)
            await client.split(BOUNDARY)
            await until_placed(cluster, client, SHARDS)

    settings = f"{SETTINGS}replicas = 3\ndead_after_ms = 3000\n"
    with configured(tmp_path_factory.mktemp("scale") / "cluster", size=6, settings=settings) as cluster:
        cluster.form()
        asyncio.run(split())
        yield cluster


@pytest.fixture
def arranged(six_nodes):
    """Undo the faults of earlier tests, pause placement, and move the replicas to known nodes.

    Returns the cluster, a node that votes in no group, and the two nodes that vote in both shards.
    """

    async def arrange():
        for member in six_nodes:
            if not member.is_running:
                member.start()
        async with six_nodes.client(timeout=30) as client:
            await _until_all_are_ready(six_nodes, client)
            if not (await client.nodes()).paused:
                await operator.run("placement", "--pause")
            await until_placed(six_nodes, client, SHARDS)
            first, second, *others = sorted((await client.nodes()).shards[0].voters)
            for (shard, voters), third in zip((await voters_by_shard(client)).items(), others, strict=False):
                wanted = {first, second, third}
                for source, target in zip(sorted(voters - wanted), sorted(wanted - voters), strict=True):
                    await operator.run("move", str(shard), source, target, WAIT)
            await until_placed(six_nodes, client, SHARDS)
        (outsider,) = (member for member in six_nodes if member.name not in (first, second, *others))
        assert not stored_shards(outsider)
        return six_nodes, outsider, (first, second)

    operator = Operator(six_nodes)
    return asyncio.run(arrange())


@pytest.fixture(scope="module")
def old_release(tmp_path_factory):
    return releases.install(releases.wheel(releases.PREVIOUS), tmp_path_factory.mktemp("release"))


async def _until_all_are_ready(cluster, client):
    async def are_ready():
        try:
            return all([(await client.status(member.endpoint, timeout=1)).ready for member in cluster])
        except OstrakaError:
            return False

    await until(are_ready, "all nodes are ready", 60)


def _send_every_request(release, member):
    prefixes = (f"{letter}{uuid4().hex}/" for letter in "az")
    sdk = output(*release, sys.executable, "-m", "tests.e2e.workloads.every_request", member.endpoint, *prefixes)
    assert not release or sdk.startswith(release[-1].removeprefix("PYTHONPATH="))


def test_a_node_without_the_shard_handles_every_request_of_both_sdks(arranged, old_release):
    _, outsider, _ = arranged
    for release in (old_release, TODAY):
        _send_every_request(release, outsider)
    assert not stored_shards(outsider)


def test_a_node_without_the_shard_handles_every_rpc_from_grpcurl(arranged):
    cluster, outsider, shared_voters = arranged
    check_every_rpc(cluster, outsider.endpoint, voter=shared_voters[0], shards=SHARDS)
    assert not stored_shards(outsider)


def test_a_node_without_the_shard_handles_requests_while_the_system_group_has_no_leader(arranged, old_release):
    cluster, outsider, shared_voters = arranged

    async def only_the_shards_have_leaders():
        async with cluster.client() as client:
            system, *shards = (await client.nodes()).shards
        return not system.leader_node and all(shard.leader_node in shared_voters for shard in shards)

    for member in cluster:
        if member.name not in (outsider.name, *shared_voters):
            member.kill()
    asyncio.run(until(only_the_shards_have_leaders, "the system group has lost its leader, and each shard has one"))
    for release in (old_release, TODAY):
        _send_every_request(release, outsider)


def test_the_shards_of_a_killed_node_return_to_three_live_voters_without_a_command(arranged, tmp_path):
    cluster, _, (victim, _) = arranged

    async def is_repaired(client):
        groups = (await client.nodes()).shards
        return all(victim not in each.voters and len(each.live_voters) == each.wanted_voters for each in groups)

    async def scenario():
        async with cluster.client(timeout=30) as client:
            await client.transfer_leader(SHARD, victim)
            await Operator(cluster).run("placement", "--resume")
            async with Load(client, "load/", callers=2, pause_s=BACKGROUND_PAUSE_S) as load:
                assert stored_shards(cluster[victim])
                cluster[victim].kill()
                await until(lambda: is_repaired(client), f"no group depends on {victim}", 60)
            await prove(load, tmp_path / "history.jsonl")
            assert [len(voters) for voters in (await voters_by_shard(client)).values()] == [3] * SHARDS
            cluster[victim].start()  # The node must delete its outdated replicas.
            await _until_all_are_ready(cluster, client)
            await until_placed(cluster, client, SHARDS)
            await replicas_agree(cluster, client)

    asyncio.run(scenario())


def test_no_request_fails_while_a_cluster_grows_from_three_nodes_to_six_and_shrinks_back(tmp_path):
    figures = asyncio.run(
        grow_and_shrink(tmp_path / "run", rounds=1, callers=4, records_max=500, pause_s=BACKGROUND_PAUSE_S)
    )
    assert figures["nodes"] == ["n4", "n5", "n6"]
