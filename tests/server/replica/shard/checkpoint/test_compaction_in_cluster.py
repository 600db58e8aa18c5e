"""Each successive leader compacts the history automatically, and all replicas agree on the compacted revision."""

import pytest

from ostraka.errors import Compacted
from ostraka_server.base.config import History
from ostraka_server.replica.shard.checkpoint.compaction import CHECK_INTERVAL_S
from ostraka_server.replica.shard.checkpoint.holds import NEW_LEADER_GRACE_S
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

SHORT = History(age_ms=10_000, revisions=200)
"""A history that is short enough for leaders to compact during a run."""


def compacted(cluster: Cluster) -> set[int]:
    return {group.machine.compact_revision for group in cluster.groups(FIRST_GROUP)}


def test_successive_leaders_compact_automatically() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for within_s in (3 * CHECK_INTERVAL_S, 3 * CHECK_INTERVAL_S + NEW_LEADER_GRACE_S):
            for number in range(SHORT.revisions + 50):
                await client.put("key", str(number))
            before = max(compacted(cluster))
            await cluster.until(lambda before=before: min(compacted(cluster)) > before, within_s)  # type: ignore[misc]
            await cluster.until_caught_up()
            with pytest.raises(Compacted):
                await client.get("key", revision=before or 1)
            former = cluster.must_lead
            former.kill()
            await cluster.until(lambda former=former: cluster.leader not in (None, former), 10.0)  # type: ignore[misc]
            former.start()
            await cluster.until_serves(former)

    run(scenario, history=SHORT)
