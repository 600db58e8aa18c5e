"""The lag of a replica's state, and its effect on elections and transfers."""

from math import inf

import pytest

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos import Durable, PaxosConfig
from ostraka_server.rules.paxos.lag import Lag
from ostraka_server.rules.paxos.messages import Heartbeat, HeartbeatAck, Prepare, PrePrepare, PrePromise, TakeOver
from tests.server.rules.paxos.replicas import replica

CONFIG = PaxosConfig()
LEADER = Ballot(1, 1, 2)


class State:
    def __init__(self, applied=0, decided=0):
        self.applied = applied
        self.lag = Lag(CONFIG, lambda: self.applied, decided)


def test_the_lag_is_infinite_until_a_started_replica_has_applied_its_own_log():
    state = State(applied=3, decided=5)
    assert state.lag.seconds(1.0) == inf
    state.applied = 5
    assert state.lag.seconds(1.0) == 0


@pytest.mark.parametrize(("delay", "is_behind"), [(2, False), (20, True)])
def test_a_replica_that_never_reaches_a_busy_leader_is_judged_by_its_delay(delay, is_behind):
    state = State()
    for tick in range(100):  # The leader decides 1,000 entries in each tenth of a second.
        state.applied = max(0, 1000 * (tick - delay))
        state.lag.report(1000 * tick, tick / 10)
    assert state.lag.is_behind == is_behind
    assert delay / 10 <= state.lag.seconds(9.9) <= 2 * delay / 10 + 0.01


def test_an_entry_that_is_slow_on_the_leader_too_causes_no_lag():
    state = State()
    state.lag.report(0, 10.0)
    for second in range(10, 20):
        state.lag.report(3, second + 0.1)
    assert not state.lag.is_behind

    state.lag.report(4, 20.0)
    assert state.lag.is_behind


def test_renewals_behind_a_slow_entry_cause_no_lag_until_the_leader_has_applied_it():
    state = State(applied=1)
    for tick in range(1, 200):
        state.lag.report(tick, tick / 10, unapplied=tick - 1)
        state.lag.report(tick + 1, tick / 10 + 0.05)  # A proposal reports only the decided prefix.
        assert not state.lag.is_behind
    assert state.lag.seconds(20.0) < 0.2

    state.lag.report(200, 25.0)
    assert state.lag.is_behind


def test_the_lag_of_a_stuck_replica_grows_after_the_leader_has_become_idle():
    state = State()
    state.lag.report(0, 10.0)
    state.lag.report(CONFIG.window_entries + 1, 10.1)
    assert state.lag.seconds(15.0) == 5.0


def follower(applied):
    """Return replica 1, which has 100 decided entries in its log. `applied` is a list with its applied slot."""
    made = replica(Durable(promised=LEADER, decided_through=100))
    made.lag.applied_through = lambda: applied[0]
    made.step(2, Heartbeat(LEADER, 1, 100), 0.0)
    return made


def sent(made, kind):
    ready = made.ready()
    return [each.message for each in (*ready.before_sync, *ready.after_sync) if isinstance(each.message, kind)]


def first_pre_vote(made, until):
    while (now := made.deadline) < until:
        made.tick(now)
        if sent(made, PrePrepare):
            return now
    return None


def test_a_replica_with_unapplied_entries_defers_its_election_until_it_has_caught_up():
    applied = [10]
    made = follower(applied)
    made.suspect(2, [3], 0, 0.1)
    assert first_pre_vote(made, until=1.0) is None

    applied[0] = 100
    assert first_pre_vote(made, until=1.0 + CONFIG.election_step_s) is not None


def test_a_replica_that_is_behind_votes_and_campaigns_if_no_other_does():
    made = follower([10])
    made.suspect(2, [3], 0, 0.1)
    made.tick(0.1)
    made.step(3, PrePrepare(Ballot(1, 2, 3), 100), 0.2)
    assert [each.granted for each in sent(made, PrePromise)] == [True]

    now = first_pre_vote(made, until=10.0)
    assert 0.1 + CONFIG.election_deferral_s <= now <= 0.2 + CONFIG.election_deferral_s
    made.step(3, PrePromise(Ballot(1, 3, 1), True, LEADER, 100), now)
    assert sent(made, Prepare)


def test_a_candidate_that_learns_from_a_voter_that_it_is_behind_does_not_prepare():
    made = replica(Durable(promised=LEADER, decided_through=100))
    now = first_pre_vote(made, until=10.0)
    made.step(3, PrePromise(Ballot(1, 2, 1), True, LEADER, 130), now)
    assert not sent(made, Prepare)
    assert made.role == "follower"


@pytest.mark.parametrize(("applied", "is_behind"), [(10, True), (100, False)])
def test_a_follower_reports_that_it_is_behind_and_does_not_take_over(applied, is_behind):
    made = follower([applied])
    assert [each.is_behind for each in sent(made, HeartbeatAck)] == [is_behind]
    assert made.receive_idle_heartbeat(2, Heartbeat(LEADER, 2, 100), 0.1).is_behind == is_behind

    made.step(2, TakeOver(LEADER), 0.2)
    assert bool(sent(made, Prepare)) != is_behind
