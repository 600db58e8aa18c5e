"""`ostraka status` shows the replicas that any node reports as diverged."""

import json

import pytest

from tests.cli.scripted_cluster import cluster

__all__ = ["cluster"]


@pytest.mark.parametrize(
    ("outvoted", "state", "message"),
    [(True, "diverged", b"has diverged from the majority"), (False, "ready", b"no majority agrees")],
)
def test_status_names_a_replica_that_another_node_reports(cluster, client, outvoted, state, message) -> None:
    client.statuses["h:7402"].replicas[0].mismatches.add(node="n1", slot=40, outvoted=outvoted)
    outcome = cluster("status")
    assert outcome.code == 0
    assert outcome.out.decode().splitlines()[-3].split()[:3] == ["n1", "h:7401", state]
    assert b"The replica of shard 1 on n1 " in outcome.out
    assert message in outcome.out
    assert cluster("status", "--replicas").out.decode().splitlines()[-3].split()[2] == state
    (replica,) = json.loads(cluster("status", "--json").out)["nodes"][1]["replicas"]
    assert replica["mismatches"] == [{"node": "n1", "slot": 40, "outvoted": outvoted}]
