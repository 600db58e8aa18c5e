"""The status page and the metrics judge the placement from the Nodes report."""

import pytest

from ostraka._protocol.health.survey import Survey
from ostraka._protocol.health.verdict import verdict_of
from ostraka.v1.cluster_pb2 import MembersResponse, NodesResponse, ShardMove, ShardPlacement, StatusResponse
from ostraka_server.services.status.shard_map import describe_placement
from tests.rigs.node.metered import MeteredNode


def placed(shard: int, live: str, leader: str = "a", blocked: str = "") -> ShardPlacement:
    return ShardPlacement(
        shard=shard, voters=[*"abc"], live_voters=[*live], leader_node=leader, wanted_voters=3, blocked=blocked
    )


REPORT = NodesResponse(
    paused=True,
    shards=[placed(1, "abc"), placed(2, "ab"), placed(3, "a", leader="", blocked="it has no quorum")],
    moves=[
        ShardMove(shard=2, running=True, waits_for="an election"),
        ShardMove(shard=2),
        ShardMove(shard=3, blocked=True),
    ],
)


def test_the_map_has_the_state_the_unreachable_voters_and_the_learners_of_each_shard() -> None:
    statuses = {"a": StatusResponse(replicas=[{"shard": 2}]), "d": StatusResponse(replicas=[{"shard": 2}])}
    groups = describe_placement(REPORT, statuses)["groups"]
    assert [(each["state"], each["blocked"], each["down"], each["learners"]) for each in groups] == [
        ("healthy", False, [], []),
        ("under-replicated", False, ["c"], ["d"]),
        ("unavailable", True, ["b", "c"], []),
    ]
    verdict = verdict_of(Survey(MembersResponse(), [], REPORT))
    assert verdict.warnings == ["The replicas of shard 3 cannot move. `ostraka placement` gives the reason."]


@pytest.mark.deep
def test_the_metrics_count_each_group_once_and_a_waiting_move_is_not_blocked(monkeypatch) -> None:
    node = MeteredNode()
    node.serve()

    def report_in_steps():
        yield
        return REPORT

    monkeypatch.setattr(node.status, "nodes", report_in_steps)
    expected = {"groups_under_replicated": 2, "moves": 2, "moves_running": 1, "moves_blocked": 1, "placement_paused": 1}
    assert {name: node.value(f"ostraka_{name}") for name in expected} == expected
