"""Lease renewals must not multiply when a leader is slow, or a busy cluster collapses under them."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

TTL_S = 2.0
LATENCY_S = 0.4
"""Well within the 1.3 seconds that are left of a lease when its renewal is sent."""
SECONDS = 10.0


def delay_renewals(cluster, seconds):
    """Make the leader respond to renewals late, as a queue would. Return the list of the renewals that it receives."""
    leader, received = cluster.must_lead, []
    group, clock = leader.up.group, leader.process.clock
    submit = group.calls.submit

    def submit_later(call):
        if not Command.FromString(call.command).HasField("renew"):
            return submit(call)
        received.append(call)
        clock.call_at(clock.now() + seconds, lambda: call.is_done or submit(call))

    group.calls.submit = submit_later
    return received


@pytest.mark.deep
def test_a_slow_leader_receives_each_renewal_once():
    async def scenario(cluster):
        async with cluster.client().lease(TTL_S) as lease:
            received = delay_renewals(cluster, LATENCY_S)
            await cluster.sleep(SECONDS)
            assert not lease.lost
            assert len(received) == pytest.approx(3 * SECONDS / TTL_S, abs=1)

    run(scenario)


@pytest.mark.deep
def test_slow_renewals_leave_capacity_for_other_calls():
    holders = 4

    async def scenario(cluster):
        leases = [cluster.client().lease(TTL_S) for _ in range(holders)]
        for lease in leases:
            await lease.grant()
        delay_renewals(cluster, LATENCY_S)
        gateway, end = cluster.must_lead.up.gateway, cluster.now + SECONDS
        while cluster.now < end:
            assert gateway.in_flight <= holders
            await cluster.sleep(0.02)
        assert not any(lease.lost for lease in leases)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("fault", ["frozen", "cut off"])
def test_a_short_lease_survives_a_leader_that_hangs_just_before_its_renewal(fault, seed):
    """The seeds vary which nodes the client is connected to, and which of them is elected."""

    async def scenario(cluster):
        async with cluster.client().lease(3.0) as lease:
            await cluster.sleep(0.95)
            if fault == "frozen":
                cluster.must_lead.process.pause()
            else:
                cluster.cut_off([cluster.must_lead], 60)
            await cluster.sleep(4.0)
            assert not lease.lost

    run(scenario, seed=seed)
