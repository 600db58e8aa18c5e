"""The plan follows from the survivors' reports."""

import pytest

from ostraka.v1.recovery_pb2 import GroupRecovery, InspectedReplica
from ostraka_server.rules.membership.directory import State
from ostraka_server.services.recovery.plan import can_continue, confirmed_directory, make_plan
from tests.server.services.recovery.inventories import DIRECTORY, copy, inventory


@pytest.mark.parametrize(
    ("second", "has_quorum"),
    [
        (copy(1, 2, 3), True),
        (InspectedReplica(group=1, is_open=True, promised_epoch=1), True),  # A voter without a store still votes.
        (InspectedReplica(group=1, promised_epoch=2), False),  # A tombstone shows that the group has moved on.
        (copy(2, 4, 5, epoch=2, promised_epoch=2, decided_slot=9), False),
        (copy(1, 2, 3, promised_epoch=1001), False),  # An earlier plan has frozen it.
    ],
)
def test_a_quorum_needs_a_majority_of_the_latest_epoch(second: InspectedReplica, has_quorum: bool) -> None:
    plan = make_plan(inventory(copy(1, 2, 3), second))
    assert [group.shard for group in plan.groups] == ([] if has_quorum else [1])


def test_a_learner_with_the_longest_prefix_continues_up_to_the_highest_slot_of_any_survivor() -> None:
    voter, learner = copy(1, 4, 5, decided_slot=5, last_slot=12), copy(1, 4, 5, decided_slot=8, last_slot=8)
    tombstone = InspectedReplica(group=1, truncated_slot=20, decided_slot=20, last_slot=20, promised_epoch=3)
    plan = make_plan(inventory(voter, learner, tombstone))
    assert list(plan.groups) == [GroupRecovery(shard=1, node="n2", revision=10, after_slot=8, last_slot=20)]
    assert (list(plan.lost), plan.epoch) == (["n4", "n5"], 1003)


@pytest.mark.parametrize(
    ("offset", "jump"),
    [(10**15, 1 << 32), ((1 << 53) - 1010, 500), (9000 << 44, 1 << 32)],
    ids=["low", "close", "above"],
)
def test_the_jump_keeps_exact_tokens_exact(offset: int, jump: int) -> None:
    plan = make_plan(inventory(copy(1, 4, 5, token_offset=offset)))
    assert (plan.revision_jump, plan.revision, plan.token_floor) == (jump, 10 + jump, offset + 10 + jump)


def test_the_id_changes_with_the_kept_data_but_not_with_groups_that_still_serve() -> None:
    before, busy = (inventory(copy(1, 4, 5), copy(1, 4, 5)) for _ in range(2))
    busy.by_group[0][0].replica.revision = 999
    assert (
        make_plan(before).id == make_plan(busy).id != make_plan(inventory(copy(1, 4, 5), copy(1, 4, 5, last_slot=1))).id
    )


def test_a_replica_that_still_leads_or_applies_delays_the_plan() -> None:
    assert "has not noticed" in inventory(copy(1, 4, 5, leads=True)).obstacle()
    assert "still applying" in inventory(copy(1, 4, 5, is_busy=True)).obstacle()
    assert inventory(copy(1, 2, 3, is_busy=True), copy(1, 2, 3, leads=True)).obstacle() == ""


def test_a_later_plan_starts_above_an_earlier_one_that_no_replica_has_reached() -> None:
    first = make_plan(before := inventory(copy(1, 4, 5), copy(1, 4, 5)))
    directory = confirmed_directory(before, first)
    assert [node.name for node in directory.in_state(State.REMOVED)] == ["n3", "n4", "n5"]
    assert can_continue(first, inventory(copy(1, 4, 5), copy(1, 4, 5), directory=directory))
    assert not can_continue(first, inventory(InspectedReplica(group=1), copy(1, 4, 5), directory=directory))
    alone = inventory(copy(1, 4, 5), directory=directory)
    assert not can_continue(first, alone)
    second = make_plan(alone)
    assert (second.epoch, second.revision) == (first.epoch + 1000, first.revision + (1 << 32))
    assert confirmed_directory(alone, second).version > directory.version > DIRECTORY.version + (1 << 32)
