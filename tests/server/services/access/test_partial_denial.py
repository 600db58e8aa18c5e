"""A renewal that one shard denies is not reported as a success, and does not end the lease."""

import pytest

from ostraka._protocol.leases import SEARCHED_MAX
from ostraka.v1 import lease_pb2 as pb
from tests.simulation.stack.helpers.lease_owners import call, keys_of, users
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.scaled
@pytest.mark.parametrize(("denied", "others"), [("a", 1), ("z", 1), ("z", SEARCHED_MAX)])
def test_a_renewal_of_several_leases_reports_no_time_for_one_that_a_shard_denies(denied, others):
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await root.split("m")
        leases = [ann.lease(60) for _ in range(1 + others)]
        for lease in leases:
            await lease.grant(renew=False)
        await ann.put_many({"a": "", "z": ""}, lease=leases[0])
        await root.access.revoke("ann", "write", denied)
        request = pb.RenewRequest(leases=[lease.id for lease in leases])
        response = await call(ann, cluster.nodes[0], "Renew", request, pb.RenewResponse)
        assert list(response.remaining_ms) == [0, *[60_000] * others]
        assert await keys_of(root) == [b"a", b"z"]

    run(scenario, size=1)
