"""Wrong endpoints, addresses and data directories, with whole nodes on virtual time."""

import logging
import re
from copy import deepcopy
from dataclasses import replace

import pytest

from ostraka._protocol.health.verdict import Health, verdict_of
from ostraka.errors import ChangeRejected
from ostraka_cli.cluster.survey import survey
from ostraka_cli.common.node_status import request_with_shards
from ostraka_server.base.config import Address, Member
from tests.server.routing.peers.whole_nodes import admit, are_linked, problems, readyz, scenario, status_page
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.simulator.cluster import Cluster


@pytest.mark.deep
@scenario
async def test_a_removed_node_sends_its_clients_to_the_other_nodes(cluster: Cluster) -> None:
    gone = cluster.join()
    await admit(cluster, gone)
    running = cluster.client(gone.address)
    await running.remove_nodes("n4")
    await cluster.sleep(3.0)
    for client in (cluster.client(gone.address), *[running] * 10):
        assert [node.node for node in (await client.nodes()).nodes if node.reachable] == ["n1", "n2", "n3"]
    assert verdict_of(await survey(cluster.client(gone.address), lambda: 2.0)).health is Health.HEALTHY
    layout, _ = await request_with_shards(cluster.client(gone.address))
    assert layout.shards[-1].leader_node == cluster.must_lead.name
    assert (await status_page(gone))["problems"] == [
        "This node was removed from the cluster. Open the status page of another node."
    ]


@pytest.mark.deep
@scenario
async def test_a_pending_node_does_not_judge_its_configured_members(cluster: Cluster) -> None:
    one, _, old = cluster.nodes
    new = cluster.wipe(old, join=(), members=old.config.members)
    await cluster.sleep(3.0)
    for _ in range(10):
        members = (await cluster.client(new.address, one.address).members()).members
        assert [member.node for member in members if member.reachable] == ["n1", "n2"]


@pytest.mark.deep
@scenario
async def test_a_starting_node_does_not_report_running_nodes_as_unreachable(cluster: Cluster) -> None:
    host = cluster.followers[0]
    host.kill()
    await cluster.sleep(2.3)
    host.start()
    await cluster.until_serves(host)
    assert all(node.reachable for node in (await cluster.client(host.address).nodes()).nodes)


@pytest.mark.deep
@scenario
async def test_a_leader_that_only_other_nodes_can_reach_is_shown(cluster: Cluster) -> None:
    leader, cut_off = cluster.must_lead, cluster.followers[0]
    cluster.wires.isolate([leader.number], [cut_off.number], 60.0)
    await cluster.sleep(8.0)
    assert not cut_off.up.node.status.shards().shards[-1].leader_node
    for _ in range(5):
        layout, _ = await request_with_shards(cluster.client(cut_off.address))
        assert (layout.shards[-1].leader_node, layout.shards[-1].leader_address) == (leader.name, leader.address)
    assert not re.search("ha(s|ve) no leader", str((await status_page(cut_off))["problems"]))


@pytest.mark.deep
@pytest.mark.parametrize("is_outdated", [True, False])
def test_a_copy_of_a_running_node_does_not_take_its_place(is_outdated: bool) -> None:
    @scenario
    async def test(cluster: Cluster) -> None:
        founders, real = list(cluster.nodes), cluster.followers[0]
        copy = cluster.join(real.name, hostname="copy")
        copy.kill()
        await real.stop()
        copy.disk = deepcopy(real.disk)
        real.start()
        await cluster.until(lambda: real.serves and are_linked(*founders), 5.0)
        if is_outdated:
            await cluster.client().put("key", "value")
        cluster.watch.distrusted[copy.label] = None
        copy.start()
        for _ in range(300):
            await cluster.sleep(0.01)
            for host in founders:
                assert host.up.node.roster.client_addresses[real.name] == real.address
                assert sum(each.peer is not None for each in host.up.node.peers.incoming) == 2
        await cluster.client().put("key", "newer")
        await cluster.until(lambda: copy.life is None, 5.0)
        assert "is an old copy" in str(copy.ended_by)
        assert not any("copy" in host.disk.known_peers for host in founders)

    test()


@pytest.mark.deep
@scenario
async def test_the_client_address_of_a_running_node_cannot_be_taken(cluster: Cluster) -> None:
    client, other = cluster.client(), cluster.nodes[2]
    new = cluster.join(advertise_client=Address("n3", 1))
    await cluster.sleep(3.0)
    with pytest.raises(ChangeRejected, match="client address n3:1, which the running node n3 uses"):
        await client.add_node("n4", wait=False)
    assert "advertise_client" in readyz(new)
    other.kill()
    await cluster.until(lambda: problems(cluster.nodes[0]) == {"n4": ""}, 5.0)


@pytest.mark.deep
@scenario
async def test_a_client_address_at_which_the_new_node_does_not_respond_causes_a_warning(cluster: Cluster) -> None:
    client = cluster.client()
    cluster.join()
    cluster.join(advertise_client=Address("nowhere", 1))
    cluster.join(advertise_client=Address("n4", 1))
    await cluster.sleep(3.0)
    assert "client address" not in str((await client.add_node("n4", dry_run=True)).warnings)
    assert "(node n4 responds there)" in str((await client.add_node("n6", dry_run=True)).warnings)
    assert "client address nowhere:1" in str((await client.replace_node("n3", "n5", wait=False)).warnings)


@pytest.mark.deep
@pytest.mark.parametrize("name", ["simulated", "other"])
def test_both_sides_report_a_data_directory_of_another_cluster(name: str, caplog: pytest.LogCaptureFixture) -> None:
    @scenario
    async def test(cluster: Cluster) -> None:
        founders = list(cluster.nodes)
        foreign = cluster.join("f", cluster=name, join=(), members=(Member("f", Address("f", 2), Address("f", 1)),))
        foreign.kill()
        foreign.watch = Watch(cluster.trace)  # The checkers of one cluster must not see the other.
        foreign.runs_init = True
        foreign.start()
        await cluster.until_serves(foreign)
        await foreign.stop()
        foreign.config = replace(foreign.config, join=(founders[0].config.listen_replica,))
        with caplog.at_level(logging.WARNING):
            foreign.start()
            await cluster.sleep(15.0)
        assert "rejects this node, which continues to serve its own cluster" in caplog.text
        for host in founders if name == "simulated" else founders[:1]:
            assert "belongs to" in problems(host)["f"]

    test()
