"""Joining, addresses and removal, with whole nodes on virtual time."""

from dataclasses import replace
from typing import Any

import pytest

from ostraka_server.base.config import Address, Member
from ostraka_server.replica.disk.directory.rollback_guard import RELAYED
from ostraka_server.routing.peers.admission import applicants
from ostraka_server.routing.peers.admission.standing import NodeRemoved
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.paxos.formation import FormationStage
from tests.server.routing.peers.whole_nodes import admit, are_linked, problems, readyz, scenario
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host


def own(host: Host) -> NodeRecord:
    return host.up.node.roster.own


@pytest.mark.deep
@scenario
async def test_a_pending_node_is_listed_everywhere_receives_nothing_and_expires(cluster: Cluster) -> None:
    founders = list(cluster.nodes)
    new = cluster.join(through=founders[:1])
    await cluster.until(lambda: all(problems(host) == {"n4": ""} for host in founders), 2.0)
    await cluster.sleep(10.0)
    assert "`ostraka node add n4` or `ostraka node replace OLD n4`" in readyz(new)
    assert new.up.node.handshake.announcement.stage is FormationStage.FORMATTED
    assert not new.disk.known_peers
    for host in founders:
        assert host.up.node.roster.applicants["n4"].free_bytes
        assert not host.up.node.peers.is_reachable("n4")
        assert (readyz(host), host.up.node.peers.refused) == ("", 0)
    new.kill()
    await cluster.until(lambda: not any(map(problems, founders)), applicants.EXPIRY_S + 1.5)


@pytest.mark.deep
@scenario
async def test_an_admitted_node_joins_and_a_node_that_was_down_accepts_it(cluster: Cluster) -> None:
    one, two, down = cluster.nodes
    down.kill()
    new = cluster.join()
    await admit(cluster, new)
    await cluster.until(lambda: new.serves and are_linked(one, two, new), 2.0)
    assert new.up.replicas.cluster == one.up.replicas.cluster
    assert not problems(one)
    one.kill()
    two.kill()
    down.start()
    await cluster.until(lambda: are_linked(down, new), 3.0)


@pytest.mark.deep
@scenario
async def test_a_node_that_lost_its_saved_directory_learns_it_again(cluster: Cluster) -> None:
    new = cluster.join()
    await admit(cluster, new)
    new.kill()
    new.disk.known_peers = "{damaged"
    new.start()
    assert new.up.node.roster.directory.version == 0
    await cluster.until(lambda: new.serves and are_linked(*cluster.nodes), 3.0)


@pytest.mark.deep
@pytest.mark.parametrize("has_join", [True, False])
def test_a_wiped_founder_is_another_node_until_it_replaces_its_former_self(has_join: bool) -> None:
    @scenario
    async def test(cluster: Cluster) -> None:
        one, two, old = cluster.nodes
        await cluster.client().put("key", "value")
        former = own(old)
        new = cluster.wipe(old, **({} if has_join else {"join": (), "members": old.config.members}))
        await cluster.until(lambda: problems(one) == problems(two) == {"n3": ""}, 5.0)
        for _ in range(300):
            assert not one.up.node.peers.is_reachable("n3")
            assert not one.up.node.peers.hears("n3")
            await cluster.sleep(0.01)
        assert "`ostraka node replace n3`" in readyz(new)
        await cluster.client().replace_node("n3")
        await cluster.until(lambda: new.serves and are_linked(one, two, new), 3.0)
        await cluster.sleep(3.0)
        seen = one.up.node.handshake.hello().seen
        assert {each.node.removeprefix(RELAYED) for each in seen} == {"n2", "n3", f"n3/{own(new).id:016x}"}
        assert own(new).id != former.id

    test()


@pytest.mark.deep
@scenario
async def test_a_name_that_a_running_node_uses_cannot_be_taken(cluster: Cluster) -> None:
    founders = list(cluster.nodes)
    new = cluster.join("n3", hostname="other")
    await cluster.sleep(3.0)
    assert all("the name n3 is in use by a running node" in problems(host)["n3"] for host in founders)
    assert "in use by a running node" in readyz(new)
    assert are_linked(*founders)
    founders[2].kill()
    await cluster.until(lambda: problems(founders[0]) == {"n3": ""}, 5.0)


@pytest.mark.deep
@scenario
async def test_two_pending_nodes_with_one_name_are_both_held_back(cluster: Cluster) -> None:
    one = cluster.nodes[0]
    _, second = (cluster.join("n4", hostname=hostname, through=[one]) for hostname in ("a", "b"))
    await cluster.sleep(2.0)
    assert "several pending nodes are named n4" in problems(one)["n4"]
    second.kill()
    await cluster.until(lambda: problems(one) == {"n4": ""}, applicants.EXPIRY_S + 1.5)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"cluster": "other"}, "node n4 belongs to cluster 'other', but node n1 belongs to 'simulated'"),
        ({"advertise_replica": Address("nowhere", 2)}, "cannot reach node n4 at nowhere:2"),
        ({"advertise_replica": Address("n2", 2)}, "cannot reach node n4 at n2:2 (node n2 listens there)"),
    ],
)
def test_both_sides_report_why_a_node_cannot_be_admitted(settings: dict[str, Any], problem: str) -> None:
    @scenario
    async def test(cluster: Cluster) -> None:
        new = cluster.join(**settings)
        await cluster.sleep(5.0)
        assert problem in problems(cluster.nodes[0])["n4"]
        assert problem in readyz(new)

    test()


@pytest.mark.deep
@scenario
async def test_empty_nodes_say_why_they_wait(cluster: Cluster) -> None:
    members = tuple(Member(name, Address(name, 2), Address(name, 1)) for name in "ab")
    join = (Address("a", 2), Address("b", 2))
    one, _ = (cluster.join(name, members=members, join=join) for name in "ab")
    await cluster.sleep(5.0)
    assert readyz(one) == (
        "node a has no data, and has not found a running cluster to join (a:2: this is the node's own address; "
        "b:2: node b does not belong to a running cluster either): if it has had data, check its data directory and "
        "its volume; to replace a lost cluster, run `ostraka restore`; to form a new, empty cluster, run `ostraka init`"
    )


@pytest.mark.deep
@scenario
async def test_every_address_of_a_name_is_tried(cluster: Cluster) -> None:
    new = cluster.join(join=(Address("service", 2),))
    sockets: Any = new.up.node.surroundings.sockets

    async def resolve(host: str) -> list[str]:
        return ["n4", "vacant", "n2"] if host == "service" else [host]

    sockets.resolve = resolve
    await cluster.until(lambda: "ostraka node add n4" in readyz(new), 2.0)


@pytest.mark.deep
@scenario
async def test_all_addresses_change_and_each_node_knows_only_one(cluster: Cluster) -> None:
    hosts = list(cluster.nodes)
    await cluster.client().put("key", "value")
    for host in hosts:
        await host.stop()
    for host in hosts:
        cluster.move(host, f"new-{host.name}", through=hosts[:1] if host is not hosts[0] else hosts[1:2])
    for host in hosts:
        host.start()
    await cluster.until(lambda: are_linked(*hosts) and not any(map(readyz, hosts)), 10.0)
    assert dict(hosts[2].up.node.roster.client_addresses) == {host.name: f"new-{host.name}:1" for host in hosts}
    assert (await cluster.client().get("key")).value == b"value"
    for host in hosts:
        await host.stop()
        host.config = replace(host.config, join=(Address("vacant", 2),))
    for host in hosts:
        host.start()
    await cluster.until(lambda: are_linked(*hosts), 3.0)


@pytest.mark.deep
@scenario
async def test_nodes_that_swap_addresses_find_each_other(cluster: Cluster) -> None:
    one, two, three = cluster.nodes
    for host in (two, three):
        await host.stop()
    for host, hostname in ((two, "spare"), (three, "n2"), (two, "n3")):
        cluster.move(host, hostname, through=[one])
    two.start()
    three.start()
    await cluster.until(lambda: are_linked(one, two, three), 5.0)


@pytest.mark.deep
@pytest.mark.parametrize("is_down", [False, True])
def test_a_removed_node_lingers_stops_and_never_starts_again(is_down: bool) -> None:
    @scenario
    async def test(cluster: Cluster) -> None:
        gone = cluster.join()
        await admit(cluster, gone)
        await cluster.until(lambda: gone.serves and are_linked(*cluster.nodes), 3.0)
        if is_down:
            gone.kill()
        await cluster.client().remove_nodes("n4")
        await cluster.sleep(5.0)
        if is_down:
            gone.start()
        else:
            assert "shutting down" in readyz(gone)
            assert [each.node for each in gone.up.node.status.members] == ["n1", "n2", "n3"]
            assert finish(gone.up.node.status.nodes()).groups == 0, "the SDK disregards such a report"
        await cluster.until(lambda: gone.life is None, 12.0)
        assert isinstance(gone.ended_by, NodeRemoved)
        for host in cluster.nodes[:3]:
            assert (problems(host), host.up.node.peers.hears("n4"), readyz(host)) == ({}, False, "")
        for host in cluster.nodes[:3]:
            host.kill()
        gone.ended_by = None
        gone.start()
        await cluster.until(lambda: gone.life is None, 0.1)
        assert "can be deleted" in str(gone.ended_by)

    test()


@pytest.mark.deep
@scenario
async def test_nodes_that_do_not_vote_do_not_affect_readiness(cluster: Cluster) -> None:
    founders = list(cluster.nodes)
    learner = cluster.join()
    await admit(cluster, learner)
    learner.kill()
    founders.pop().kill()
    await cluster.sleep(15.0)
    assert [readyz(host) for host in founders] == ["", ""]


@pytest.mark.deep
@scenario
async def test_changed_notices_arrive_promptly(cluster: Cluster) -> None:
    leader, (target, observer) = cluster.must_lead, cluster.followers
    await cluster.sleep(1.0)
    await cluster.client().transfer_leader(1, target.name)
    board = observer.up.node.board
    await cluster.until(
        lambda: [board.of_replica(own(h).id, 1).serving for h in (leader, target)] == [False, True], 0.2
    )


@pytest.mark.deep
@pytest.mark.parametrize("size", [1, 3])
def test_a_cluster_without_founders_restarts_after_every_node_has_lost_its_saved_directory(size: int) -> None:
    async def test(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        for old in list(cluster.nodes):
            new = cluster.join()
            await cluster.sleep(3.0)
            await client.replace_node(old.name, new.name)
            cluster.retire(old)
        for host in cluster.nodes:
            await host.stop()
        for host in cluster.nodes:
            host.disk.known_peers = ""
            host.start()
            assert not host.up.node.status.members, "the founders must not be reported as the members"
        await cluster.until(lambda: not any(map(readyz, cluster.nodes)), 10.0)
        assert (await cluster.client().get("key")).value == b"value"

    run(test, size=size)
