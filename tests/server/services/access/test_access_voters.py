"""Access control depends on a majority of the system group's voters, and on no other nodes."""

import asyncio
from typing import Any

import pytest

from ostraka.v1.access_pb2 import READ, WRITE, AccessGrant
from ostraka_server.base.config import Access, Placement
from ostraka_server.base.values import Entry
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.rules.epochs import encode_seal
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, new_user, silence_the_system_group, turn_on
from tests.simulation.stack.helpers.etcd_rpcs import enable, etcd_call
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, Scenario, SimulatedClient, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

STALE_S = 3.0
SHOP = as_user("shop")


def run_with(size: int, scenario: Scenario, **options: Any) -> None:
    access = Access(stale_ms_max=int(1000 * STALE_S))
    run(scenario, size=size, placement=Placement(replicas=3), access=access, **options)


async def start(cluster: Cluster) -> SimulatedClient:
    """Stop automatic moves, turn access control on with the user `shop`, and return an admin's client."""
    await recovery.paused(cluster)
    await turn_on(cluster, *new_user("shop", [AccessGrant(permission=each) for each in (READ, WRITE)]))
    return cluster.client(timeout=20)


def open_nodes(cluster: Cluster) -> set[Host]:
    return {host for host in cluster.alive if host.serves and host.up.node.access.rejection is None}


def roles(cluster: Cluster) -> tuple[Host, list[Host], Host]:
    """Return the system group's leader, its other voters, and the one node that does not vote in it."""
    leader, voters = cluster.leader_of(SYSTEM_GROUP), cluster.voters(SYSTEM_GROUP)
    (learner,) = (host for host in cluster.nodes if host not in voters)
    return leader, [host for host in voters if host is not leader], learner


@pytest.mark.deep
def test_half_of_the_nodes_serve_restart_and_revoke_if_they_are_a_majority_of_the_voters() -> None:
    async def scenario(cluster: Cluster) -> None:
        admin = await start(cluster)
        survivors = [host for host in cluster.voters(SYSTEM_GROUP) if host in cluster.voters(FIRST_GROUP)][:2]
        for host in cluster.nodes:
            if host not in survivors:
                host.kill()
        for _ in survivors:
            await cluster.sleep(STALE_S + 2)
            assert open_nodes(cluster) == set(survivors)
            await cluster.client(token=SHOP.token, timeout=20).put("a", "1")
            for host in survivors:
                host.kill(power_loss=True)
                host.start()
        assert len((await admin.access.remove_user("shop")).unconfirmed_nodes) == 2

    run_with(4, scenario)


@pytest.mark.deep
def test_a_node_that_reaches_a_majority_only_through_a_relay_serves() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        _, followers, learner = roles(cluster)
        cluster.wires.isolate([learner.number], [host.number for host in followers], 30.0)
        for _ in range(int(4 * (STALE_S + 3))):
            await cluster.sleep(0.25)
            assert learner in open_nodes(cluster)

    run_with(4, scenario)


@pytest.mark.deep
def test_a_majority_of_former_voters_that_has_missed_the_seal_becomes_stale() -> None:
    async def scenario(cluster: Cluster) -> None:
        admin = await start(cluster)
        leader, (former, witness), learner = roles(cluster)
        replica = witness.up.replicas.groups[SYSTEM_GROUP].replica

        def step_until_the_seal(*message: Any, step: Any = replica.step) -> None:
            if not replica.acceptor.may_have_sealed(0):
                step(*message)

        silence_the_system_group(former)
        replica.step = step_until_the_seal
        move = asyncio.ensure_future(admin.move_replica(SYSTEM_GROUP, former.name, learner.name))
        await cluster.until(lambda: learner in cluster.voters(SYSTEM_GROUP), 10.0)
        move.cancel()
        cluster.cut_off([former, witness], 30.0)
        await cluster.sleep(STALE_S + 1.1)
        assert open_nodes(cluster) == {leader, learner}
        assert replica.configuration.epoch < leader.up.replicas.groups[SYSTEM_GROUP].replica.epoch
        assert (await cluster.client_through(leader, timeout=20).access.remove_user("shop")).enforced

    run_with(4, scenario)


@pytest.mark.deep
def test_a_voter_counts_despite_an_unchosen_seal_from_an_earlier_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        leader = cluster.leader_of(SYSTEM_GROUP)
        voter, lost = (host for host in cluster.nodes if host is not leader)
        replica = voter.up.replicas.groups[SYSTEM_GROUP].replica
        earlier, slot = replica.ballot._replace(round=replica.ballot.round - 1), replica.decided_through + 100
        replica.acceptor.accepted[slot] = Entry(slot, earlier, encode_seal(replica.epoch, {1: "n1"}))
        assert replica.acceptor.may_have_sealed(0)
        lost.kill()
        await cluster.sleep(STALE_S + 2)
        assert open_nodes(cluster) == {leader, voter}

    run_with(3, scenario)


@pytest.mark.deep
def test_a_node_without_a_majority_reports_the_remedy_to_etcd_clients_and_in_its_readiness() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        await turn_on(cluster)
        survivor, *lost = cluster.nodes
        for host in lost:
            host.kill()
        await cluster.sleep(STALE_S + 1)
        login = etcd.AuthenticateRequest(name="root", password=ROOT.token)
        errors = [
            await etcd_call(survivor, "Auth/Authenticate", login),
            await etcd_call(survivor, "Maintenance/Status", etcd.Empty(), ROOT),
            await etcd_call(survivor, "KV/Range", etcd.RangeRequest(key=b"a"), ROOT),
            await etcd_call(survivor, "KV/Put", etcd.PutRequest(key=b"a"), ROOT),
            await etcd_call(survivor, "Lease/LeaseKeepAlive", etcd.LeaseId(ID=7), ROOT),
        ]
        for message in (*(error.message for error in errors), survivor.up.node.status.problems()[-1]):
            assert all(each in message for each in ("emergency token", "access.admin_token_file", "ostraka recover"))

    run_with(3, scenario, etcd=True)
