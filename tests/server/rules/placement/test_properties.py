"""The invariants of placement hold under seeded random sequences of requests, failures and partly completed changes."""

from collections import Counter
from random import Random

import pytest

from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.membership.directory import State
from ostraka_server.rules.placement.changes import Rejection
from ostraka_server.rules.placement.moves import Reason, due_moves, is_settled
from ostraka_server.rules.placement.planner import plan
from ostraka_server.rules.placement.view import View
from ostraka_server.services.status.nodes import report_nodes
from tests.server.rules.placement.model import Model
from tests.server.rules.placement.random_views import check_all, random_model

NAMES = [f"n{number}" for number in range(1, 9)]
CLUSTERS_PER_SEED, STEPS = 10, 60


def request(model: Model, random: Random, seen: Counter[str]) -> None:
    kind, new = random.choice(["add", "replace", "remove", "cancel"]), random.choice(NAMES)
    admitted = sorted({node.name for node in model.directory.admitted})
    old = random.sample(admitted, min(len(admitted), random.choice([1, 1, 2])))
    model.applicants.clear()
    model.start(new, random.choice("abc"))
    arguments = {"add": [new], "replace": [old[0], new], "remove": [old], "cancel": [old]}[kind]
    before = model.directory
    try:
        model.store(getattr(model.changes, kind)(*arguments))
    except Rejection:
        return
    seen[kind] += model.directory != before
    assert getattr(model.changes, kind)(*arguments).directory == model.directory, "a repeated request changed something"


def take_step(model: Model, random: Random, seen: Counter[str]) -> None:
    view = model.view()
    for move in model.due():
        if random.random() < 0.5:
            continue
        before = model.voters[move.group]
        model.seal(move)
        after = model.voters[move.group]
        assert all(view.nodes[voter].state is State.ACTIVE for voter in after - before)
        assert view.count_live(after) >= min(view.count_live(before), len(after))
        assert len(after) >= min(len(before), model.directory.replication_factor)
        assert after - before <= view.live.keys()
        seen["seal"] += 1
    seen["removal"] += model.remove_released()


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(4))
def test_random_changes_keep_the_invariants_and_complete_once_the_failures_end(seed: int) -> None:
    random, seen = Random(seed), Counter[str]()
    for _ in range(CLUSTERS_PER_SEED):
        model = Model(random.choice([1, 2, 3, 3, 4, 5]), random.randint(1, 3), "".join(random.choices("abc", k=5)))
        for _ in range(STEPS):
            if random.random() < 0.1:
                model.down ^= {random.choice(model.directory.admitted).id}
            random.choice([request, take_step])(model, random, seen)
            active = [node.name for node in model.directory.in_state(State.ACTIVE)]
            assert len(active) == len(set(active))
            removed = {node.id for node in model.directory.in_state(State.REMOVED)}
            assert all(voters.isdisjoint(removed) for voters in model.voters.values())
        model.down.clear()
        model.settle()
        assert is_settled(model.view(), plan(model.view())), [move.obstacle for move in plan(model.view())]
    assert all(seen[kind] for kind in ("add", "replace", "remove", "cancel", "seal", "removal")), seen


@pytest.mark.deep
def test_placement_terminates_safely_on_random_views_and_leaves_no_step_applicable() -> None:
    assert check_all(range(80)).keys() == {reason.name for reason in Reason} - {"REQUESTED"}


@pytest.mark.deep
def test_one_plan_spreads_128_shards_over_100_nodes_in_the_fewest_moves() -> None:
    model = Model(3, shards=128, zones="abc")
    for index in range(3, 100):
        model.admit(f"n{index + 1}", "abc"[index % 3])
    moves = plan(model.view())
    for move in moves:
        model.voters[move.group.number] = model.voters[move.group.number] - move.departing | move.joining
    assert set(model.replicas().values()) == {3, 4}
    assert len(moves) == 1 + sum(count for name, count in model.replicas().items() if name not in model.founders)
    assert plan(model.view()) == []


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(25))
def test_no_move_is_requested_to_a_node_that_falls_silent_just_after_its_admission(seed: int) -> None:
    model, _ = random_model(Random(seed))
    model.requested = model.due()
    for silent in model.notices():
        notices = {node: each for node, each in model.notices().items() if node != silent}
        view = View(model.directory, notices, {silent}, observer=min(notices, default=0))
        for move in due_moves(view, plan(view)):
            assert silent not in view.owners(move.voters) - view.groups[move.group].voters
        assert not finish(report_nodes(view, (), lambda name: True)).settled
