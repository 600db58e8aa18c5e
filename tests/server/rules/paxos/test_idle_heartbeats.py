"""Tests of idle heartbeats, which bypass the iteration only if the replica has no other work and learns nothing new."""

from dataclasses import replace

import pytest

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos.messages import Heartbeat, HeartbeatAck, Prepare, PrePromise
from tests.server.rules.paxos.script import play


class IdleGroup:
    """An idle group. Replica 1 leads 2 and 3, and all of them know that slots 1 and 2 are decided."""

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
    def heartbeat(self):
        """The next heartbeat that the leader would send."""
        lead = self.leader.leadership
        return Heartbeat(self.leader.ballot, lead.nonce + 1, self.leader.decided_through)

    @property
    def ack(self):
        """The acknowledgement of the leader's last heartbeat."""
        return HeartbeatAck(self.leader.ballot, self.leader.leadership.nonce, self.leader.decided_through)

    def idle_heartbeats(self):
        return self.leader.idle_heartbeats(self.now, self.again_at)


# The leader


def test_idle_heartbeat_goes_to_every_other_replica():
    idle = IdleGroup()
    expected = idle.heartbeat
    assert [(send.to, send.message) for send in idle.idle_heartbeats()] == [(2, expected), (3, expected)]
    assert idle.leader.deadline == idle.again_at
    assert not idle.leader.ready(), "no work must be left for an iteration"


def test_idle_heartbeats_have_new_nonces_and_are_sent_when_due():
    idle = IdleGroup()
    first = idle.idle_heartbeats()
    assert idle.idle_heartbeats() == ()
    idle.now, idle.again_at = idle.again_at, idle.again_at + 0.25
    assert idle.idle_heartbeats()[0].message.nonce == first[0].message.nonce + 1


def test_idle_heartbeat_is_not_sent_early():
    idle = IdleGroup()
    idle.now -= 0.001
    assert idle.idle_heartbeats() == ()


def has_proposed(idle):
    idle.leader.propose(b"b", idle.now)


def has_proposed_and_sent(idle):
    has_proposed(idle)
    idle.leader.ready()


def has_a_read(idle):
    idle.leader.read(7, idle.now)


def has_a_read_in_flight(idle):
    has_a_read(idle)
    idle.leader.ready()


def transfers_leadership(idle):
    assert idle.leader.transfer(2, idle.now)
    idle.leader.ready()
    idle.now = idle.leader.deadline


def has_stepped_down(idle):
    idle.leader.resign(idle.now)


BUSY = [has_proposed, has_proposed_and_sent, has_a_read, has_a_read_in_flight, transfers_leadership, has_stepped_down]


@pytest.mark.parametrize("busy", BUSY)
def test_busy_leader_needs_an_iteration(busy):
    idle = IdleGroup()
    busy(idle)
    deadline, nonce = idle.leader.deadline, idle.leader.leadership and idle.leader.leadership.nonce
    assert idle.idle_heartbeats() == ()
    assert not idle.leader.receive_idle_ack(2, HeartbeatAck(idle.follower.ballot, nonce or 0, 2), idle.now)
    assert idle.leader.deadline == deadline, "the heartbeat must still be due in the iteration"


def test_leader_with_an_undecided_barrier_needs_an_iteration():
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


def test_leader_without_an_active_quorum_steps_down_instead():
    idle = IdleGroup()
    idle.now += idle.leader.config.election_timeout_s
    assert idle.idle_heartbeats() == ()
    idle.leader.tick(idle.now)
    assert not idle.leader.leads


def test_idle_acks_keep_the_leader_in_office():
    idle = IdleGroup()
    for _ in range(20):
        (send, _) = idle.idle_heartbeats()
        ack = idle.follower.receive_idle_heartbeat(1, send.message, idle.now)
        assert ack is not None and idle.leader.receive_idle_ack(2, ack, idle.now)
        idle.now, idle.again_at = idle.again_at, idle.again_at + 0.25
    assert not idle.leader.ready()


def test_sole_leader_is_its_own_quorum():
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


def test_ack_of_another_ballot_or_an_unknown_replica_needs_an_iteration():
    idle = IdleGroup()
    older = idle.leader.ballot._replace(round=idle.leader.ballot.round - 1)
    heard = dict(idle.leader.leadership.heard)
    assert not idle.leader.receive_idle_ack(2, replace(idle.ack, ballot=older), idle.now)
    assert not idle.leader.receive_idle_ack(9, idle.ack, idle.now)
    assert not idle.follower.receive_idle_ack(3, idle.ack, idle.now)
    assert idle.leader.leadership.heard == heard


def test_ack_of_an_idle_heartbeat_does_not_confirm_a_later_read():
    """The ack was sent before the read arrived, and another leader may have decided more since then."""
    idle = IdleGroup()
    (send, _) = idle.idle_heartbeats()
    ack = idle.follower.receive_idle_heartbeat(1, send.message, idle.now)
    idle.leader.read(7, idle.now)
    idle.leader.ready()
    assert not idle.leader.receive_idle_ack(2, ack, idle.now)
    idle.leader.step(2, ack, idle.now)
    assert idle.leader.ready().confirmed == []


# Followers


def test_follower_acks_an_idle_heartbeat_and_resets_its_timer():
    idle = IdleGroup()
    later = idle.now + 0.5
    before = idle.follower.deadline
    assert idle.follower.receive_idle_heartbeat(1, idle.heartbeat, later) == HeartbeatAck(
        idle.leader.ballot, idle.heartbeat.nonce, 2
    )
    assert idle.follower.deadline > before
    assert not idle.follower.ready()


def test_follower_denies_a_pre_vote_after_an_idle_heartbeat():
    idle = IdleGroup()
    later = idle.now + 5.0
    idle.follower.receive_idle_heartbeat(1, idle.heartbeat, later)
    idle.other.tick(later)
    (pre_vote, _) = idle.other.ready().before_sync
    idle.follower.step(3, pre_vote.message, later)
    (ack,) = idle.follower.ready().before_sync
    assert isinstance(ack.message, PrePromise) and not ack.message.granted


def more_is_decided(follower, heartbeat, now):
    return replace(heartbeat, decided_through=heartbeat.decided_through + 1)


def less_is_decided(follower, heartbeat, now):
    """Return a heartbeat that was delayed in the network."""
    return replace(heartbeat, decided_through=heartbeat.decided_through - 1)


def a_lower_ballot(follower, heartbeat, now):
    return replace(heartbeat, ballot=heartbeat.ballot._replace(round=heartbeat.ballot.round - 1))


def a_higher_ballot(follower, heartbeat, now):
    return replace(heartbeat, ballot=heartbeat.ballot._replace(round=heartbeat.ballot.round + 1))


def another_epoch(follower, heartbeat, now):
    return replace(heartbeat, ballot=heartbeat.ballot._replace(epoch=2))


def it_campaigns(follower, heartbeat, now):
    follower.tick(follower.deadline)
    return heartbeat


def it_has_promised_another(follower, heartbeat, now):
    follower.step(3, Prepare(Ballot(1, heartbeat.ballot.round + 1, 3), 3), now)
    return heartbeat


def its_promise_is_not_durable(follower, heartbeat, now):
    ballot = Ballot(1, heartbeat.ballot.round + 1, 1)
    follower.step(1, Heartbeat(ballot, 1, heartbeat.decided_through), now)
    return replace(heartbeat, ballot=ballot)


CHANGES = [
    more_is_decided,
    less_is_decided,
    a_lower_ballot,
    a_higher_ballot,
    another_epoch,
    it_campaigns,
    it_has_promised_another,
    its_promise_is_not_durable,
]


@pytest.mark.parametrize("change", CHANGES)
def test_heartbeat_with_new_information_needs_an_iteration(change):
    idle = IdleGroup()
    heartbeat = change(idle.follower, idle.heartbeat, idle.now)
    deadline = idle.follower.deadline
    assert idle.follower.receive_idle_heartbeat(1, heartbeat, idle.now) is None
    assert idle.follower.deadline == deadline


def test_heartbeat_from_a_non_leader_needs_an_iteration():
    idle = IdleGroup()
    assert idle.follower.receive_idle_heartbeat(3, idle.heartbeat, idle.now) is None


def test_idle_heartbeat_has_the_same_effect_as_a_stepped_one():
    idle, stepped = IdleGroup(), IdleGroup()
    ack = idle.follower.receive_idle_heartbeat(1, idle.heartbeat, idle.now)
    stepped.follower.step(1, stepped.heartbeat, stepped.now)
    ready = stepped.follower.ready()
    assert [(send.to, send.message) for send in ready.before_sync] == [(1, ack)]
    assert not (ready.after_sync or ready.entries or ready.decided or ready.promise)
    assert stepped.follower.deadline == idle.follower.deadline


def test_idle_ack_has_the_same_effect_as_a_stepped_one():
    idle, stepped = IdleGroup(), IdleGroup()
    later = idle.now + 0.1
    assert idle.leader.receive_idle_ack(2, idle.ack, later)
    stepped.leader.step(2, stepped.ack, later)
    assert not stepped.leader.ready()
    assert stepped.leader.leadership.heard == idle.leader.leadership.heard
    assert stepped.leader.leadership.heard[2] == later
