"""When the receiver of a snapshot leaves its source."""

from random import Random
from types import SimpleNamespace

import pytest

from ostraka_server.replica.shard.snapshots.source_choice import (
    CREATION_BYTES_PER_S,
    DELAY_S,
    FIRST_RESPONSE_S,
    SILENCE_S,
    TRANSFER_BYTES_PER_S,
    SourceChoice,
    Sources,
)
from tests.server.replica.shard.script import new_group
from tests.tiers import scaled

REPORTED = Sources(leader=2, with_store=(2, 3), follower=3)
FOREVER_S = 500


def stay(choice, reported=REPORTED, *, bytes_per_s=0, expects_data=True):
    """Return the chosen replica, and the seconds until it is left. It never responds if `bytes_per_s` is None."""
    chosen = choice.choose(reported, prefers_follower=True)
    seconds = 0
    while seconds < FOREVER_S and choice.choose(reported, prefers_follower=True) == chosen:
        if bytes_per_s is not None:
            choice.on_response(chosen, bytes_per_s)
        choice.on_wait(1.0, reported, expects_data=expects_data)
        seconds += 1
    return chosen, seconds


@pytest.fixture
def choice():
    return SourceChoice(new_group().replica)


def test_a_follower_that_never_responds_is_soon_left_for_the_leader(choice):
    assert stay(choice, bytes_per_s=None) == (3, SILENCE_S)
    assert stay(choice)[0] == 2


def test_each_slow_source_doubles_the_time_for_the_next_one(choice):
    assert [stay(choice) for _ in range(3)] == [(3, DELAY_S + 1), (2, 2 * DELAY_S + 1), (3, 4 * DELAY_S + 1)]


def test_a_large_store_gets_more_time(choice):
    assert stay(choice, REPORTED._replace(store_bytes=100 * CREATION_BYTES_PER_S)) == (3, DELAY_S + 101)


def test_a_transfer_may_take_any_time_unless_it_is_very_slow(choice):
    assert stay(choice, bytes_per_s=TRANSFER_BYTES_PER_S) == (3, FOREVER_S)
    assert stay(choice, bytes_per_s=TRANSFER_BYTES_PER_S // 2)[1] <= 2 * DELAY_S


def test_the_wait_for_other_transfers_does_not_count(choice):
    assert stay(choice, expects_data=False) == (3, FOREVER_S)


def test_a_leader_that_has_diverged_is_not_asked(choice):
    assert choice.choose(REPORTED._replace(diverged=[2]), prefers_follower=False) == 3


FAULTS = ("dead", "silent", "stuck", "intermittent", "diverged")
"""A silent replica sends notices, but ignores requests. A stuck one responds, but never finishes its snapshot."""


class RandomCopy:
    """A voter that needs a snapshot, while the states and the roles of the other replicas change at random."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.peers = list(range(2, 2 + self.random.choice((1, 2, 4))))
        self.replica = SimpleNamespace(leader=None, is_voter=True, peers=self.peers)
        self.choice = SourceChoice(self.replica)
        self.creation_s = self.random.choice((1, 2, DELAY_S, 3 * DELAY_S))
        """The time for which a working source must be asked without an interruption."""
        self.election_rate = self.random.choice((0, 0.02, 0.3))
        self.states = {}
        self.reported = Sources()
        self._worked_s = 0

    def change_states(self, *, working):
        """Let `working` replicas work, and give each of the others a fault."""
        fault_kinds = self.random.sample(FAULTS, self.random.choice((1, 2)))
        self.states = {peer: self.random.choice(fault_kinds) for peer in self.peers}
        self.states |= dict.fromkeys(self.random.sample(self.peers, min(working, len(self.peers))), "working")
        self._elect()

    def _elect(self):
        diverged = [peer for peer in self.peers if self.states[peer] == "diverged"]
        with_store = [peer for peer in self.peers if self.states[peer] not in ("dead", "diverged")]
        leader = self.random.choice([None, *with_store])
        follower = leader and self.random.choice([None, *(peer for peer in with_store if peer != leader)])
        self.reported = Sources(leader, with_store, follower, diverged)
        self.replica.leader = self.random.choice((None, leader))

    def step(self):
        """Let one second pass, and return whether the copy is complete."""
        if self.random.random() < self.election_rate:
            self._elect()

        source = self.choice.source
        asked = self.choice.choose(self.reported, prefers_follower=True)
        assert asked == source if source else asked not in self.reported.diverged

        state = self.states.get(asked)
        if state in ("working", "stuck") or (state == "intermittent" and self.random.random() < 0.2):
            self.choice.on_response(asked)
        self._worked_s = (self._worked_s if source else 0) + (state == "working")

        self.choice.on_wait(1.0, self.reported, expects_data=True)
        assert self.choice.source not in self.reported.diverged
        return self._worked_s >= self.creation_s


@pytest.mark.scaled
def test_a_copy_ends_in_any_history_once_a_replica_works():
    for seed in range(scaled(2800)):
        copy = RandomCopy(seed)
        for _ in range(copy.random.randrange(3)):
            copy.change_states(working=0)
            for _ in range(copy.random.choice((1, 10, 70))):
                copy.step()
        copy.change_states(working=copy.random.choice((1, 2)))

        # Each replica may use one allowance before a working one gets enough time, and each doubles it (rule 3).
        # An intermittent replica needs several times as long to use it, because it is also silent in between.
        allowance_s = max(copy.choice.allowed_delay_s, copy.creation_s)
        limit_s = 2 ** len(copy.peers) * 4 * allowance_s + len(copy.peers) ** 2 * FIRST_RESPONSE_S
        assert any(copy.step() for _ in range(int(limit_s))), f"seed {seed}: {copy.states}, {copy.reported}"
