"""An idle cluster does little work. Unlike CPU time, the number of events does not depend on the machine."""

import pytest

from ostraka_server.base.config import Log, Paxos
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

EVENTS_PER_S_MAX = 150
"""The timers and network events of three nodes. Each one wakes a process, which is most of an idle node's CPU time.

The limit is 10 % above what the nodes need today.
"""

WINDOW_S = 20.0


@pytest.mark.deep
def test_an_idle_cluster_wakes_up_rarely():
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        await client.close()
        await cluster.sleep(WINDOW_S)
        before = cluster.trace.events
        await cluster.sleep(WINDOW_S)
        assert 0 < (cluster.trace.events - before) / WINDOW_S <= EVENTS_PER_S_MAX

    run(scenario, paxos=Paxos(), log=Log())
