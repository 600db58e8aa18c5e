"""The steps of placement, its rate limits, and the conditions for removals."""

from dataclasses import replace

import pytest

from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.membership.directory import RECOVERIES_SHIFT
from ostraka_server.rules.placement.moves import (
    CONCURRENT_MOVES_MAX,
    SMALL_SHARD_BYTES,
    Reason,
    due_removals,
    is_settled,
)
from ostraka_server.rules.placement.planner import plan
from ostraka_server.rules.placement.view import LAG_SLOTS_MAX, View
from ostraka_server.services.status.nodes import report_nodes
from tests.server.rules.placement.model import RESERVE_BYTES, STORE_BYTES, Model


def balanced(nodes: int = 6, shards: int = 12, zones: str = "", factor: int = 3) -> Model:
    model = Model(nodes, shards, zones, factor)
    model.settle()
    return model


def obstacles(model: Model) -> set[str]:
    return {move.obstacle for move in plan(model.view())}


def zones_of(model: Model, group: int) -> list[str]:
    return sorted(node.contact.zone for node in model.directory.nodes if node.id in model.voters[group])


@pytest.mark.deep
@pytest.mark.parametrize("founders", range(1, 13))
def test_an_upgraded_cluster_moves_nothing(founders: int) -> None:
    model = Model(founders, shards=5, zones="aaaabbc")
    model.disk_bytes[model.id_of("n1")] = 0
    assert is_settled(model.view(), plan(model.view()))
    for name in model.founders:
        model.kill(name)
        assert plan(model.view()) == []
    for name in model.founders[: founders // 2]:
        model.down.clear()
        model.kill(name, for_long=True)
        assert model.due() == []


def test_a_new_cluster_drops_its_surplus_voters_evenly_and_without_a_copy() -> None:
    model = Model(6, shards=12, zones="aabbcc", factor=3)
    assert {move.reason for move in plan(model.view())} == {Reason.SURPLUS}
    assert model.settle() == 13
    assert set(model.replicas().values()) == {6}
    assert all(zones_of(model, shard) == ["a", "b", "c"] for shard in range(1, 13))


def test_one_voter_grows_to_three_in_one_seal_once_there_are_three_nodes() -> None:
    model = Model(1)
    model.add("n2")
    assert model.settle() == 0
    model.add("n3")
    assert model.settle() == len(model.voters)
    assert all(model.voter_names(group) == ["n1", "n2", "n3"] for group in model.voters)


def test_after_a_recovery_every_survivor_gets_a_copy_and_the_lack_of_nodes_is_reported() -> None:
    model = Model(2)
    model.directory = replace(model.directory, version=1 << RECOVERIES_SHIFT)
    for group in model.voters:
        model.place(group, "n1")
    model.settle()
    assert all(model.voter_names(group) == ["n1", "n2"] for group in model.voters)
    report = finish(report_nodes(model.view(), (), lambda name: True))
    assert {(len(each.live_voters), each.wanted_voters) for each in report.shards} == {(2, 3)}
    assert all("ostraka node add" in each.blocked for each in report.shards)
    model.add("n3")
    model.settle()
    report = finish(report_nodes(model.view(), (), lambda name: True))
    assert {(len(each.live_voters), each.wanted_voters, each.blocked) for each in report.shards} == {(3, 3, "")}


def test_a_group_grows_to_an_odd_size_while_there_are_too_few_nodes_for_the_factor() -> None:
    model = Model(1, factor=5)
    model.add("n2", "n3", "n4")
    model.settle()
    assert {len(voters) for voters in model.voters.values()} == {3}
    assert is_settled(model.view(), plan(model.view()))


def test_the_system_group_has_five_voters_only_while_five_nodes_are_active() -> None:
    model = Model(3, shards=1)
    model.add("n4", "n5")
    assert model.settle() == 1
    assert (len(model.voters[0]), len(model.voters[1])) == (5, 3)
    model.kill("n3")
    model.store(model.changes.remove(["n5"]))
    model.settle()
    assert model.voter_names(0) == ["n1", "n2", "n4"], "the live nodes are preferred"


@pytest.mark.deep
@pytest.mark.parametrize("zones", ["", "abc"])
def test_growing_from_three_nodes_to_nine_takes_the_fewest_moves(zones: str) -> None:
    model = Model(3, shards=24, zones=zones)
    for index in range(6):
        model.add(f"n{index + 4}", zone=zones[index % 3 :][:1])
    assert sum(move.group.number > 0 for move in plan(model.view())) == 48
    assert model.settle() == 48 + 1
    assert set(model.replicas().values()) == {8}


def test_a_node_is_repaired_only_once_it_is_dead() -> None:
    model = balanced()
    model.kill("n2")
    assert plan(model.view()) == []
    model.kill("n2", for_long=True)
    moves = plan(model.view())
    assert (moves[0].group.number, moves[0].reason) == (0, Reason.REPAIR)
    model.settle()
    assert all(len(voters - model.down) == (3 if group else 5) for group, voters in model.voters.items())
    assert model.directory.named("n2") is not None, "only a command removes a node"


def test_a_node_that_the_leader_of_a_shard_reaches_is_not_replaced_there() -> None:
    model = balanced()
    model.place(1, "n4 n5 n6")
    model.place(2, "n1 n5 n6")
    model.kill("n6", for_long=True)
    notices = model.notices()
    del notices[model.id_of("n4")].observations.unreachable[:]
    repaired = {move.group.number for move in plan(model.view(notices)) if move.reason is Reason.REPAIR}
    assert repaired & {1, 2} == {2}


def test_the_shard_with_the_fewest_live_voters_is_repaired_first() -> None:
    model = Model(9, factor=5)
    model.place(0, "n1 n2 n3 n4 n5")
    model.place(1, "n1 n2 n3 n4 n8")
    model.place(2, "n1 n2 n3 n8 n9")
    model.kill("n8", "n9", for_long=True)
    assert [move.group for move in model.due()] == [2, 1]


def test_a_drained_node_is_neither_repaired_nor_a_source_nor_a_target() -> None:
    model = balanced()
    model.store(model.changes.drain("n2"))
    model.add("n7", "n8")
    model.settle()
    model.kill("n2", for_long=True)
    model.settle()
    assert model.replicas()["n2"] == 6
    model.store(model.changes.undrain("n2"))
    model.settle()
    assert model.replicas()["n2"] == 0


def test_a_pause_withdraws_automatic_moves_but_not_those_of_commands() -> None:
    model = balanced()
    model.kill("n6", for_long=True)
    model.requested = model.due()
    model.store(model.changes.configure(paused=True))
    assert model.due() == []
    assert obstacles(model) == {"placement is paused: run `ostraka placement --resume`"}
    model.store(model.changes.remove(["n6"]))
    model.settle()
    assert model.directory.named("n6") is None


def test_nothing_is_automatic_while_half_of_the_nodes_are_unreachable_unless_they_are_empty() -> None:
    model = balanced(8)
    model.place(0, "n1 n2 n3 n4 n5")
    model.kill("n5", "n6", "n7", "n8", for_long=True)
    assert model.due() == []
    assert any("4 of 8 nodes are unreachable" in each for each in obstacles(model))
    model = balanced(8)
    for name in "n5", "n6", "n7", "n8":
        model.kill(name, for_long=True)
        model.settle()
        assert model.replicas()[name] == 0


def test_a_shard_without_a_target_says_why() -> None:
    model = Model(3, shards=1)
    model.kill("n3", for_long=True)
    assert all("add a node with `ostraka node add`" in each for each in obstacles(model))
    model.add("n4")
    model.disk_bytes[model.id_of("n4")] = RESERVE_BYTES + STORE_BYTES - 1
    model.settle()
    (obstacle,) = obstacles(model)
    assert "node n4 needs 1 more bytes" in obstacle


def test_votes_go_to_the_successor_and_wait_for_it_until_it_is_dead() -> None:
    model = Model(3, shards=1)
    model.add("n4")
    model.start("n5")
    model.store(model.changes.replace("n1", "n5"))
    model.kill("n5")
    assert model.settle() == 0
    assert obstacles(model) == {"node n5 is unreachable: start that node, or replace it"}
    model.down.clear()
    assert {voter.node for voter in model.due()[1].voters} == {"n2", "n3", "n5"}
    model.kill("n5", for_long=True)
    model.settle()
    assert model.voter_names(1) == ["n2", "n3", "n4"]


def test_a_blocked_growth_does_not_hold_up_a_replacement() -> None:
    model = Model(3)
    model.add("n4", "n5")
    model.kill("n5")
    model.start("n6")
    model.store(model.changes.replace("n1", "n6"))
    model.settle()
    assert model.directory.named("n1") is None
    assert [move.group.number for move in plan(model.view())] == [0]


def test_voters_are_spread_over_zones_even_if_that_unbalances_the_nodes() -> None:
    model = Model(3, shards=6, zones="aab")
    model.add("n4", zone="c")
    model.settle()
    assert model.replicas() == {"n1": 3, "n2": 3, "n3": 6, "n4": 6}
    assert all(zones_of(model, group) == ["a", "b", "c"] for group in model.voters)


def test_node_that_runs_out_of_space_sheds_its_largest_shard_that_fits_elsewhere() -> None:
    model = Model(3, shards=3)
    model.add("n4")
    model.sizes.update({1: 1000, 2: 2000, 3: 9000})
    model.disk_bytes = {model.id_of("n2"): 12_000, model.id_of("n4"): RESERVE_BYTES + 2000}
    (move,) = plan(model.view())
    assert (move.group.number, move.reason, model.view().names(move.departing)) == (2, Reason.SPACE, ["n2"])


def test_a_flapping_node_gets_no_replica_until_it_is_stable() -> None:
    model = Model(3, shards=4)
    model.add("n4")
    model.observed.unstable.append(model.id_of("n4"))
    assert model.due() == []
    assert all("placement.stable_after_ms" in move.waits_for for move in plan(model.view()))
    model.add("n5")
    model.kill("n3", for_long=True)
    model.settle()
    assert (model.replicas()["n4"], model.replicas()["n5"]) == (0, 4)


def test_a_requested_move_waits_for_a_flapping_target_only_if_the_quorum_would_depend_on_it() -> None:
    model = Model(3, shards=1)
    model.add("n4")
    model.observed.unstable.append(model.id_of("n4"))
    model.store(model.changes.move(1, "n1", "n4"))
    assert len(model.due()) == 1
    model.kill("n3")
    assert model.due() == []


@pytest.mark.parametrize("event", ["none", "target down", "target full", "voter down", "pause"])
def test_a_running_move_continues_only_while_it_is_safe_and_wanted(event: str) -> None:
    model = Model(3, shards=2)
    model.add("n4")
    model.requested = model.due()
    events = {
        "none": lambda: model.observed.departures.add(group=1, node=model.id_of("n4")),
        "target down": lambda: model.kill("n4"),
        "target full": lambda: model.disk_bytes.update({model.id_of("n4"): STORE_BYTES}),
        "voter down": lambda: model.kill("n1"),
        "pause": lambda: model.store(model.changes.configure(paused=True)),
    }
    events[event]()
    assert len(model.requested) == 1
    assert model.due() == (model.requested if event == "none" else [])


@pytest.mark.parametrize("is_removal", [False, True])
def test_a_move_is_withdrawn_when_the_dead_node_returns_or_the_removal_is_cancelled(is_removal: bool) -> None:
    model = Model(3, shards=1)
    model.add("n4")
    if is_removal:
        model.store(model.changes.remove(["n3"]))
    else:
        model.kill("n3", for_long=True)
    model.requested = model.due()
    assert [move.is_running for move in plan(model.view())] == [True, True]
    model.down.clear()
    model.store(model.changes.cancel(["n3"]))
    assert model.due() == []


def test_rebalancing_spares_recent_departures_avoided_targets_and_stalled_shards() -> None:
    model = Model(3, shards=2)
    model.add("n4")
    model.observed.departures.add(group=1, node=model.id_of("n4"))
    assert [move.group for move in model.due()] == [2]
    model.observed.stalled.append(2)
    assert model.due() == []
    model.observed.stalled.pop()
    model.observed.avoided.append(model.id_of("n4"))
    assert model.due() == []
    model.kill("n3", for_long=True)
    assert len(model.due()) == 3, "a repair uses an avoided node if there is no other"


def test_small_shards_move_concurrently_and_large_ones_are_rebalanced_one_at_a_time() -> None:
    model = balanced(shards=24)
    model.add("n7", "n8", "n9")
    assert len(model.due()) == CONCURRENT_MOVES_MAX
    model.sizes = dict.fromkeys(model.sizes, SMALL_SHARD_BYTES + 1)
    model.requested = model.due()
    assert len(model.requested) == 1
    assert model.due() == model.requested


@pytest.mark.parametrize(("second", "targets", "due"), [("n3", 2, 2), ("n1", 2, 1), ("n3", 1, 1)])
def test_each_node_sends_and_receives_one_large_copy_at_a_time(second: str, targets: int, due: int) -> None:
    model = Model(7, factor=3)
    model.place(0, "n1 n2 n3 n4 n6")
    model.place(1, "n1 n2 n5")
    model.place(2, f"{second} n4 n5")
    model.sizes = dict.fromkeys(model.sizes, SMALL_SHARD_BYTES + 1)
    model.disk_bytes = {model.id_of(name): 0 for name in ["n7", "n1", "n2", "n3", "n4"][targets - 1 :]}
    model.kill("n5", for_long=True)
    assert len(model.due()) == due


def test_a_move_does_not_start_until_the_space_that_it_counts_on_is_free() -> None:
    model = Model(5, shards=2, factor=3)
    model.place(1, "n1 n2 n4")
    model.place(2, "n1 n2 n3")
    model.disk_bytes[model.id_of("n4")] = RESERVE_BYTES + STORE_BYTES
    model.store(model.changes.move(1, "n4", "n5"))
    model.store(model.changes.move(2, "n3", "n4"))
    assert [move.group for move in model.due()] == [1]
    model.settle()
    assert model.voter_names(2) == ["n1", "n2", "n4"]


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
            del each.replicas[2:]
    assert [node.name for node in due_removals(View(model.directory, notices))] == (["n3"] if flaw == "none" else [])


def test_a_cluster_is_not_settled_while_a_copy_lags() -> None:
    model = Model(3)
    notices = model.notices()
    leading = notices[model.id_of("n1")].replicas[1]
    leading.decided_through = leading.applied_slot = LAG_SLOTS_MAX + 1
    assert not is_settled(View(model.directory, notices), [])


def test_the_report_shows_a_running_move_with_the_received_part_of_its_snapshot() -> None:
    model = Model(3)
    model.add("n4")
    model.requested = model.due()
    notices = model.notices()
    notices[model.id_of("n4")].replicas.add(group=1, received_bytes=300, snapshot_bytes=900)
    report = finish(report_nodes(model.view(notices), (), lambda name: True))
    (move,), first, new = report.moves, report.nodes[0], report.nodes[3]
    assert (move.shard, move.running, move.reason, move.to_nodes) == (1, True, move.BALANCE, ["n4"])
    assert (move.copied_bytes, move.total_bytes) == (300, 900)
    assert (new.replicas, new.copied_bytes, new.total_bytes) == (0, STORE_BYTES + 300, STORE_BYTES + 900)
    assert (first.replicas, first.leaders, first.leads_system_group, report.settled) == (2, 2, True, False)


def test_the_report_lists_shards_without_a_quorum_or_without_any_replica_as_blocked() -> None:
    model = Model(9, factor=3)
    model.place(0, "n1 n2 n3 n4 n5")
    model.place(1, "n1 n7 n8")
    model.place(2, "n7 n8 n9")
    model.kill("n7", "n8", "n9")
    report = finish(report_nodes(model.view(), (), lambda name: True))
    system, first, second = report.shards
    assert (system.blocked, first.live_voters, second.live_voters) == ("", ["n1"], [])
    assert "`ostraka recover --lost n7 n8`" in first.blocked
    assert second.voters == ["n7", "n8", "n9"]
    assert "`ostraka recover" in second.blocked
