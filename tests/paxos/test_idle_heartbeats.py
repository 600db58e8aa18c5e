"""Heartbeats of groups at rest, which take no turn: only where there is nothing else to do or to learn."""

from __future__ import annotations

from dataclasses import replace

import pytest

from ostraka_server.paxos.messages import Heartbeat, HeartbeatAck, Prepare, PrePromise
from ostraka_server.values import Ballot
from tests.paxos.script import play


class AtRest:
    """Replica 1 leads 2 and 3 with slots 1 and 2 decided, and all of them know it."""

    def __init__(self):
        self.group = play("""
            group 3
            elapse 850 delivering
            propose 1 a
            deliver
            elapse 150 delivering
        """).group
        self.leader, self.follower, self.other = (self.group.members[number].up for number in (1, 2, 3))
        assert self.leader.serving and {each.decided_through for each in (self.leader, self.follower)} == {2}
        self.now = self.leader.deadline
        self.again_at = self.now + 0.25

    @property
    def beat(self):
        """Such as the leader would send next."""
        lead = self.leader.leadership
        return Heartbeat(self.leader.ballot, lead.nonce + 1, self.leader.decided_through)

    @property
    def answer(self):
        """To the leader's last heartbeat."""
        return HeartbeatAck(self.leader.ballot, self.leader.leadership.nonce, self.leader.decided_through)

    def idle_heartbeats(self):
        return self.leader.idle_heartbeats(self.now, self.again_at)


# The leader


def test_a_pulse_is_a_heartbeat_to_each_other_replica():
    rest = AtRest()
    expected = rest.beat
    assert [(send.to, send.message) for send in rest.idle_heartbeats()] == [(2, expected), (3, expected)]
    assert rest.leader.deadline == rest.again_at
    assert not rest.leader.ready(), "nothing is left to a turn"


def test_pulses_have_nonces_of_their_own_and_come_when_they_are_due():
    rest = AtRest()
    first = rest.idle_heartbeats()
    assert rest.idle_heartbeats() == ()
    rest.now, rest.again_at = rest.again_at, rest.again_at + 0.25
    assert rest.idle_heartbeats()[0].message.nonce == first[0].message.nonce + 1


def test_a_pulse_is_not_early():
    rest = AtRest()
    rest.now -= 0.001
    assert rest.idle_heartbeats() == ()


def has_proposed(rest):
    rest.leader.propose(b"b", rest.now)


def has_proposed_and_sent(rest):
    has_proposed(rest)
    rest.leader.ready()


def has_a_read(rest):
    rest.leader.read(7, rest.now)


def has_a_read_under_way(rest):
    has_a_read(rest)
    rest.leader.ready()


def hands_over(rest):
    assert rest.leader.transfer(2, rest.now)
    rest.leader.ready()
    rest.now = rest.leader.deadline


def has_stepped_down(rest):
    rest.leader.resign(rest.now)


BUSY = [has_proposed, has_proposed_and_sent, has_a_read, has_a_read_under_way, hands_over, has_stepped_down]


@pytest.mark.parametrize("busy", BUSY)
def test_a_leader_with_anything_else_to_do_takes_a_turn(busy):
    rest = AtRest()
    busy(rest)
    deadline, nonce = rest.leader.deadline, rest.leader.leadership and rest.leader.leadership.nonce
    assert rest.idle_heartbeats() == ()
    assert not rest.leader.receive_idle_ack(2, HeartbeatAck(rest.follower.ballot, nonce or 0, 2), rest.now)
    assert rest.leader.deadline == deadline, "the turn finds it due"


def test_a_leader_whose_barrier_is_not_decided_takes_turns():
    candidate = (
        play("""
        group 3
        timeout 1
        deliver PrePrepare
        deliver PrePromise
        deliver Prepare
        deliver Promise
    """)
        .group.members[1]
        .up
    )
    assert candidate.leads and not candidate.serving
    assert candidate.idle_heartbeats(candidate.deadline, candidate.deadline + 1) == ()


def test_a_leader_that_a_quorum_left_unanswered_steps_down_instead():
    rest = AtRest()
    rest.now += rest.leader.config.election_timeout_s
    assert rest.idle_heartbeats() == ()
    rest.leader.tick(rest.now)
    assert not rest.leader.leads


def test_answers_to_pulses_keep_a_leader_leading():
    rest = AtRest()
    for _ in range(20):
        (send, _) = rest.idle_heartbeats()
        answer = rest.follower.receive_idle_heartbeat(1, send.message, rest.now)
        assert answer is not None and rest.leader.receive_idle_ack(2, answer, rest.now)
        rest.now, rest.again_at = rest.again_at, rest.again_at + 0.25
    assert not rest.leader.ready()


def test_the_leader_is_its_own_quorum_where_it_is_alone():
    alone = (
        play("""
        group 1
        elapse 850 delivering
    """)
        .group.members[1]
        .up
    )
    assert alone.serving
    assert alone.idle_heartbeats(99.0, 100.0) == [] and alone.deadline == 100.0


def test_an_answer_under_another_ballot_or_of_a_stranger_is_left_to_the_turn():
    rest = AtRest()
    older = rest.leader.ballot._replace(round=rest.leader.ballot.round - 1)
    heard = dict(rest.leader.leadership.heard)
    assert not rest.leader.receive_idle_ack(2, replace(rest.answer, ballot=older), rest.now)
    assert not rest.leader.receive_idle_ack(9, rest.answer, rest.now)
    assert not rest.follower.receive_idle_ack(3, rest.answer, rest.now)
    assert rest.leader.leadership.heard == heard


def test_a_read_after_a_pulse_is_not_confirmed_by_the_answer_to_that():
    """The answer was given before the read came: another leader may have decided more since."""
    rest = AtRest()
    (send, _) = rest.idle_heartbeats()
    answer = rest.follower.receive_idle_heartbeat(1, send.message, rest.now)
    rest.leader.read(7, rest.now)
    rest.leader.ready()
    assert not rest.leader.receive_idle_ack(2, answer, rest.now)
    rest.leader.step(2, answer, rest.now)
    assert rest.leader.ready().confirmed == []


# Followers


def test_a_follower_answers_a_pulse_and_waits_anew():
    rest = AtRest()
    later = rest.now + 0.5
    before = rest.follower.deadline
    assert rest.follower.receive_idle_heartbeat(1, rest.beat, later) == HeartbeatAck(
        rest.leader.ballot, rest.beat.nonce, 2
    )
    assert rest.follower.deadline > before
    assert not rest.follower.ready()


def test_who_has_heard_a_pulse_supports_nobody_else():
    rest = AtRest()
    later = rest.now + 5.0
    rest.follower.receive_idle_heartbeat(1, rest.beat, later)
    rest.other.tick(later)
    (ask, _) = rest.other.ready().before_sync
    rest.follower.step(3, ask.message, later)
    (answer,) = rest.follower.ready().before_sync
    assert isinstance(answer.message, PrePromise) and not answer.message.granted


def more_is_decided(follower, beat, now):
    return replace(beat, decided_through=beat.decided_through + 1)


def less_is_decided(follower, beat, now):
    """One that was under way for long."""
    return replace(beat, decided_through=beat.decided_through - 1)


def a_lower_ballot(follower, beat, now):
    return replace(beat, ballot=beat.ballot._replace(round=beat.ballot.round - 1))


def a_higher_ballot(follower, beat, now):
    return replace(beat, ballot=beat.ballot._replace(round=beat.ballot.round + 1))


def another_epoch(follower, beat, now):
    return replace(beat, ballot=beat.ballot._replace(epoch=2))


def it_asks_to_lead(follower, beat, now):
    follower.tick(follower.deadline)
    return beat


def it_has_promised_another(follower, beat, now):
    follower.step(3, Prepare(Ballot(1, beat.ballot.round + 1, 3), 3), now)
    return beat


def its_promise_is_not_durable(follower, beat, now):
    ballot = Ballot(1, beat.ballot.round + 1, 1)
    follower.step(1, Heartbeat(ballot, 1, beat.decided_through), now)
    return replace(beat, ballot=ballot)


NEWS = [
    more_is_decided,
    less_is_decided,
    a_lower_ballot,
    a_higher_ballot,
    another_epoch,
    it_asks_to_lead,
    it_has_promised_another,
    its_promise_is_not_durable,
]


@pytest.mark.parametrize("news", NEWS)
def test_a_heartbeat_that_tells_anything_new_is_left_to_the_turn(news):
    rest = AtRest()
    beat = news(rest.follower, rest.beat, rest.now)
    deadline = rest.follower.deadline
    assert rest.follower.receive_idle_heartbeat(1, beat, rest.now) is None
    assert rest.follower.deadline == deadline


def test_a_heartbeat_of_who_does_not_lead_is_left_to_the_turn():
    rest = AtRest()
    assert rest.follower.receive_idle_heartbeat(3, rest.beat, rest.now) is None


def test_a_pulse_does_to_a_follower_what_a_heartbeat_in_a_turn_does():
    pulsed, turned = AtRest(), AtRest()
    answer = pulsed.follower.receive_idle_heartbeat(1, pulsed.beat, pulsed.now)
    turned.follower.step(1, turned.beat, turned.now)
    ready = turned.follower.ready()
    assert [(send.to, send.message) for send in ready.before_sync] == [(1, answer)]
    assert not (ready.after_sync or ready.entries or ready.decided or ready.promise)
    assert turned.follower.deadline == pulsed.follower.deadline


def test_an_answer_to_a_pulse_does_to_a_leader_what_it_does_in_a_turn():
    pulsed, turned = AtRest(), AtRest()
    later = pulsed.now + 0.1
    assert pulsed.leader.receive_idle_ack(2, pulsed.answer, later)
    turned.leader.step(2, turned.answer, later)
    assert not turned.leader.ready()
    assert turned.leader.leadership.heard == pulsed.leader.leadership.heard
    assert turned.leader.leadership.heard[2] == later
