"""The choice of voters, and the conditions for moves and removals."""

from __future__ import annotations

import pytest

from ostraka_server.placement.moves import CONCURRENT_MOVES_MAX, due_moves, due_removals, is_settled
from ostraka_server.placement.planner import plan
from ostraka_server.placement.view import LAG_SLOTS_MAX, View
from tests.placement.model import STORE_BYTES, Model


@pytest.mark.parametrize("founders", range(1, 13))
def test_an_upgraded_cluster_moves_nothing(founders: int) -> None:
    model = Model(founders, zones="aaaabbc")
    assert is_settled(model.view(), plan(model.view()))
    for name in model.founders:
        model.kill(name)
        assert plan(model.view()) == []


def test_one_voter_grows_to_three_in_one_seal_once_there_are_three_nodes() -> None:
    model = Model(1)
    model.add("n2")
    assert model.settle() == 0
    model.add("n3")
    assert model.settle() == len(model.voters)
    assert all(model.voter_names(group) == ["n1", "n2", "n3"] for group in model.voters)


def test_the_system_group_has_five_voters_only_while_five_nodes_are_active() -> None:
    model = Model(3)
    model.add("n4", "n5")
    assert model.settle() == 1
    assert (len(model.voters[0]), len(model.voters[1])) == (5, 3)
    model.kill("n3")
    model.store(model.changes.remove(["n5"]))
    model.settle()
    assert model.voter_names(0) == ["n1", "n2", "n4"], "the live nodes are preferred"


def test_votes_go_to_the_successor_even_if_a_learner_is_ready_first() -> None:
    model = Model(3)
    model.add("n4")
    model.start("n5")
    model.store(model.changes.replace("n1", "n5"))
    model.copying.add(model.id_of("n5"))
    assert model.due() == []
    assert {move.waits_for for move in plan(model.view())} == {""}, "copying is progress"
    model.copying.clear()
    model.settle()
    assert model.voter_names(1) == ["n2", "n3", "n5"]


def test_votes_go_to_another_zone_first_and_are_then_balanced() -> None:
    model = Model(3, shards=4, zones="abc")
    model.add("n4", zone="b")
    model.add("n5", "n6", zone="a")
    model.settle()
    model.store(model.changes.remove(["n1"]))
    model.settle()
    heirs = [model.voter_names(shard)[-1] for shard in range(1, 5)]
    assert sorted(heirs) == ["n5", "n5", "n6", "n6"]


def test_a_move_to_a_successor_that_is_down_is_blocked_and_says_why() -> None:
    model = Model(3)
    model.start("n4")
    model.store(model.changes.replace("n1", "n4"))
    model.kill("n4")
    assert model.settle() == 0
    assert "node n4 is unreachable" in plan(model.view())[1].waits_for


def test_a_blocked_growth_does_not_hold_up_a_replacement() -> None:
    model = Model(3)
    model.add("n4", "n5")
    model.kill("n5")
    model.start("n6")
    model.store(model.changes.replace("n1", "n6"))
    model.settle()
    assert model.directory.named("n1") is None
    assert [move.group.number for move in plan(model.view())] == [0]


def test_few_moves_run_concurrently_and_those_that_wait_do_not_count() -> None:
    model = Model(1, shards=10)
    model.add("n2", "n3")
    assert len(model.due()) == CONCURRENT_MOVES_MAX
    notices = model.notices()
    notices[model.id_of("n1")].replicas[1].move_waits_for = "a child shard"
    view = View(model.directory, notices)
    assert len(due_moves(view, plan(view))) == CONCURRENT_MOVES_MAX + 1


@pytest.mark.parametrize("flaw", ["none", "no leader", "old directory", "unreported child", "stale leader"])
def test_a_node_is_removed_only_when_informed_leaders_serve_all_keys_without_it(flaw: str) -> None:
    model = Model(3)
    model.start("n4")
    model.store(model.changes.replace("n3", "n4"))
    for move in model.due():
        model.seal(move)
    notices = model.notices()
    leader = notices[model.id_of("n1")]
    if flaw == "no leader":
        leader.replicas[1].serving = False
    elif flaw == "old directory":
        leader.directory_version -= 1
    elif flaw == "stale leader":
        notices[model.id_of("n2")].replicas[1].epoch += 1
    elif flaw == "unreported child":
        for each in notices.values():
            del each.replicas[2]
    assert [node.name for node in due_removals(View(model.directory, notices))] == (["n3"] if flaw == "none" else [])


def test_progress_counts_the_received_part_of_a_snapshot() -> None:
    model = Model(3)
    model.add("n4")
    model.copying.add(new := model.id_of("n4"))
    notices = model.notices()
    notices[new].replicas[1].received_bytes, notices[new].replicas[1].snapshot_bytes = 300, 900
    view = View(model.directory, notices)
    assert view.progress(new) == (300, 900 + 2 * STORE_BYTES)
    assert not is_settled(view, plan(view))


def test_a_cluster_is_not_settled_while_a_copy_lags() -> None:
    model = Model(3)
    notices = model.notices()
    leading = notices[model.id_of("n1")].replicas[1]
    leading.decided_through = leading.applied_slot = LAG_SLOTS_MAX + 1
    assert not is_settled(View(model.directory, notices), [])
