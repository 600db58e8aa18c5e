"""The liveness check judges failovers, reports stalls, and excuses gray failures."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka._core.calls.failover import Failover
from ostraka._core.routing.nodes import Nodes
from ostraka.txn import Put
from ostraka_server.routing.peers.links import Links
from tests.simulation.faults import Fault
from tests.simulation.plan import Injection
from tests.simulation.stack.checkers import liveness
from tests.simulation.stack.checkers.health import DETECTION_S, Health
from tests.simulation.stack.checkers.liveness import Liveness
from tests.simulation.stack.injectors.outages import OutagePlan
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import MBIT, Distance
from tests.simulation.stack.tiers.stack import LeasesTier, LocksTier, ShardsTier, StackTier, TxnsTier
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation

OUTAGES = {
    "frozen": lambda cluster, node: node.process.pause(),
    "cut off from its peers": lambda cluster, node: cluster.cut_off([node], 60),
    "isolated": lambda cluster, node: cluster.cut_off([node], 60, clients_too=True),
    "crashed": lambda cluster, node: node.kill(),
}
GRAY_FAILURES = {
    "link that has only just failed": lambda cluster: cluster.wires.isolate([1], [2], 60),
    "slow node": lambda cluster: cluster.nodes[0].slow_down(0.01),
    "slow disk": lambda cluster: cluster.nodes[0].disk.slowness.update(log=100),
    "slow clock": lambda cluster: cluster.nodes[0].clock.run_at(0.1),
    "two nodes down": lambda cluster: [node.kill() for node in cluster.nodes[:2]],
}


def write_during(outage):
    """Write once while the leader suffers the outage, and return the counts of the run."""

    async def scenario(cluster):
        check, client = Liveness(cluster, cluster._timeline), cluster.client(timeout=30)
        await client.put("key", "before")
        await cluster.sleep(0.5)
        OUTAGES[outage](cluster, cluster.must_lead)
        put = client.process.start(client.put("key", "during"))
        await cluster.until(lambda: put.done() or check._stall is not None, 30)
        check.check()
        put.result()

    return run(scenario).counts


@pytest.mark.deep
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_write_is_judged_across_a_failover(outage):
    assert write_during(outage)[liveness.JUDGED_IN_FAILOVER] == 1


@pytest.mark.deep
@pytest.mark.parametrize("outage", ["frozen", "cut off from its peers", "isolated"])
def test_a_write_that_waits_at_the_former_leader_is_reported(outage):
    with (
        patch.object(Failover, "_examine", lambda self: None),
        patch.object(Nodes, "has_alternative", lambda self, address: False),
        pytest.raises(Violation, match=r"\.put of client 101 has waited"),
    ):
        write_during(outage)


def transact_with_link_down(links):
    """Commit a transaction over shards that n1 and n2 lead while these links are down. Return the run's counts."""

    async def scenario(cluster):
        check, client = Liveness(cluster, cluster._timeline), cluster.client(timeout=30)
        await client.split("m")
        for shard in (1, 2):
            await client.transfer_leader(shard, f"n{shard}")
        cluster.wires.cut(links, 60)
        await cluster.sleep(DETECTION_S + 0.1)
        txn = client.process.start(client.txn(then=[Put("a", "1"), Put("z", "1")]))
        await cluster.until(lambda: txn.done() or check._stall is not None, 30)
        check.check()
        txn.result()

    return run(scenario).counts


@pytest.mark.deep
@pytest.mark.parametrize("links", [[(1, 2)], [(2, 1)], [(1, 2), (2, 1)]], ids=str)
def test_a_transaction_across_a_broken_link_is_judged_and_stalls_without_relaying(links):
    assert transact_with_link_down(links)[liveness.JUDGED_WITH_LINK_DOWN] == 1
    with (
        patch.object(Links, "relays", lambda self, node: ()),
        pytest.raises(Violation, match=r"\.txn of client 101 has waited"),
    ):
        transact_with_link_down(links)


def put_slowly_across_sites(*, has_lease):
    """Put a key with a delay that exceeds the usual bound by ten round trips."""
    distance = Distance(0.12, 100 * MBIT)

    async def scenario(cluster):
        client = cluster.client(timeout=30)
        lease = client.lease(60)
        await lease.grant(renew=False)
        put = client.put

        async def slow_put(*arguments, **options):
            await cluster.sleep(check._operation_s + 10 * distance.round_trip_s)
            return await put(*arguments, **options)

        client.put = slow_put
        check = Liveness(cluster, cluster._timeline)
        await client.put("key", "", lease=lease if has_lease else None)
        check.check()

    return run(scenario, size=1, distance=distance).counts


@pytest.mark.deep
def test_only_a_put_with_a_lease_may_take_more_round_trips_across_sites():
    assert put_slowly_across_sites(has_lease=True)[liveness.JUDGED] == 1
    with pytest.raises(Violation, match="put of client 101 has waited"):
        put_slowly_across_sites(has_lease=False)


@pytest.mark.deep
def test_a_shard_that_elects_no_leader_is_reported():
    async def scenario(cluster):
        check = Liveness(cluster, cluster._timeline)
        for node in cluster.nodes:
            node.up.group.replica.may_lead = False
        cluster.must_lead.kill()
        await cluster.sleep(10)
        check.check()

    with pytest.raises(Violation, match="a shard has had no leader"):
        run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("failure", GRAY_FAILURES)
def test_there_is_no_healthy_majority_during_a_gray_failure_or_without_a_quorum(failure):
    async def scenario(cluster):
        health = Health(cluster)
        assert health.majority().nodes == tuple(cluster.nodes)
        GRAY_FAILURES[failure](cluster)
        assert health.majority() is None

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("tier", [StackTier, ShardsTier, TxnsTier, LocksTier, LeasesTier])
def test_every_tier_judges_operations_during_an_outage(tier):
    plan = tier().draw(7)
    assert isinstance(plan, OutagePlan)
    outage = Injection(1, 2.0, Fault.PAUSE)
    outcome = tier().run(replace(plan, members=3, clients=1, load=0.3, duration_s=6.0, injections=(outage,)))
    assert outcome.failure is None, outcome.failure.detail
    assert outcome.counts[liveness.JUDGED_IN_FAULT] >= 5
