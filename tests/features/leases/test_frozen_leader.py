"""A lease with the shortest TTL that the manual recommends survives a frozen leader, whenever it freezes."""

from dataclasses import replace

import pytest

from tests.simulation.stack.simulator.cluster import PAXOS, Cluster, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

HOLDERS = 8


@pytest.mark.parametrize("election_timeout_ms", [PAXOS.election_timeout_ms, 3000])
def test_the_recommended_ttl_survives_a_frozen_leader(election_timeout_ms: int) -> None:
    ttl_s = max(5.0, 7 * election_timeout_ms / 1000)

    async def scenario(cluster: Cluster) -> None:
        leases = []
        for _ in range(HOLDERS):  # Their renewals are spread over the interval, which is a third of the TTL.
            lease = cluster.client().lease(ttl_s)
            await lease.grant()
            leases.append(lease)
            await cluster.sleep(ttl_s / 3 / HOLDERS)

        cluster.after(ttl_s, cluster.must_lead.process.resume)
        cluster.must_lead.process.pause()
        await cluster.sleep(1.5 * ttl_s)
        assert [lease.lost for lease in leases] == [False] * HOLDERS
        for lease in leases:
            await lease.revoke()

    run(scenario, paxos=replace(PAXOS, election_timeout_ms=election_timeout_ms))
