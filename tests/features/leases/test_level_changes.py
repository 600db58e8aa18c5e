"""A new feature level may change any lease, so no renewal is predicted or delayed until it has been applied."""

from ostraka_server.base.levels import HIGHEST
from tests.server.replica.shard.script import Script


def test_a_proposed_level_counts_as_a_change_of_every_lease_until_it_is_applied():
    leader = Script()
    leader.lead()
    group = leader.group
    assert group.machine.level < HIGHEST

    group.proposer.raise_level(HIGHEST)
    leader.turn()
    assert group.proposer.own_change_slot > group.machine.applied_slot

    leader.accept()
    assert group.machine.level == HIGHEST
    assert group.proposer.own_change_slot <= group.machine.applied_slot
