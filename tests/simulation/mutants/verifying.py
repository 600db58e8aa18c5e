"""Bugs that use a replica before its store has been verified."""

from unittest.mock import patch

from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.stepper import Stepper
from ostraka_server.replica.shard.store_state import StoreState
from ostraka_server.rules.paxos import Replica
from tests.simulation.mutants.mutant import Patches


def applies() -> Patches:
    """An unverified replica stays out of elections, but applies entries and serves reads."""
    original = Group.begin_verification

    def begin(self: Group) -> None:
        original(self)
        self.applier.has_state = True

    return [patch.object(Group, "begin_verification", begin)]


def leads() -> Patches:
    """An unverified replica campaigns like one that is current."""
    original = Stepper._process_inbox

    def process_inbox(self: Stepper, now: float) -> None:
        self._replica.may_lead |= self._applier.store_state is StoreState.VERIFYING
        original(self, now)

    return [
        patch.object(Stepper, "_process_inbox", process_inbox),
        patch.object(Replica, "resign", lambda self, now: None),
        patch.object(Replica, "_is_behind", lambda self, now: False),
    ]
