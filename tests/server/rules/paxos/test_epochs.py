"""The rules of epochs that the transcripts cannot show."""

import pytest

from ostraka_server.base.values import Ballot, Entry, Faulty
from ostraka_server.rules.epochs import ROUNDS_PER_EPOCH, Configuration, encode_seal, ends_epoch, next_configuration
from ostraka_server.rules.paxos import Durable
from ostraka_server.rules.paxos.messages import (
    Accepted,
    Decided,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    Message,
    Nack,
    PrePrepare,
    PrePromise,
    Probe,
    Progress,
    Promise,
    Send,
    TakeOver,
)
from ostraka_server.wire import entry_pb2
from tests.server.rules.paxos.epoch_replicas import FIRST, OLD, sent, start
from tests.server.rules.paxos.script import Script, play, play_on

SECOND = Configuration(2, {1: "n1", 2: "n2", 4: "n4"}, began=5)
SEAL = encode_seal(1, SECOND.voters)
OPENING = Ballot(2, ROUNDS_PER_EPOCH, 0)


def led(voters: int = 3, learners: str = "4") -> Script:
    """Return a group that replica 1 leads, and whose learners have caught up."""
    return play(f"group {voters} \n timeout 1 \n deliver \n learners {learners} \n elapse 150 delivering")


def test_a_seal_names_the_next_configuration_whatever_fields_follow_it() -> None:
    payload = SEAL + entry_pb2.Entry(format=10, number=3).SerializeToString()
    assert next_configuration(1, 5, payload) == SECOND
    assert ends_epoch(Entry(5, OLD, payload))
    assert not ends_epoch(Entry(5, OPENING, payload))


@pytest.mark.parametrize(
    "payload",
    [b"", SEAL[:-1], SEAL + b"\xff", b"\x08\x0a" + SEAL, encode_seal(1, {}), encode_seal(1, {0: "", 1: "n1"})],
)
def test_an_invalid_seal_ends_nothing(payload: bytes) -> None:
    assert next_configuration(1, 5, payload) is None


@pytest.mark.deep
@pytest.mark.parametrize(
    ("before", "after"),
    [(1, "1 2 3"), (1, "2"), (3, "1 2 4"), (3, "2 3 4"), (3, "4 5 6"), (3, "1 2 3 4 5"), (5, "3 4 5"), (3, "1 2 3")],
)
@pytest.mark.parametrize(("is_leader_lost", "within_ms"), [(False, 100), (True, 1500)])
def test_the_next_epoch_serves_after_one_election(
    before: int, after: str, is_leader_lost: bool, within_ms: int
) -> None:
    script = led(before, " ".join(map(str, range(before + 1, 7))))
    play_on(script, f"seal 1 -> {after}", "deliver")
    if is_leader_lost and before > 1:  # The learners of a sole voter can fetch the seal only from that voter.
        play_on(script, "crash 1")
    play_on(script, f"elapse {within_ms} delivering")
    members = script.group.members.values()
    (leader,) = [member.replica for member in members if member.replica and member.replica.serving]
    assert (leader.epoch, leader.elections) == (2, 1 + (leader.id == 1))
    assert str(leader.id) in after


def test_a_store_that_is_ahead_of_the_promise_makes_the_replica_enter_its_epoch() -> None:
    replica = start(SECOND, Durable(OLD, 5, is_sealed=True))
    assert (replica.epoch, replica.is_sealed, replica.ready().promise) == (2, False, OPENING)


def test_a_replica_that_restarts_sealed_neither_campaigns_nor_fetches_until_it_is_configured() -> None:
    replica = start(FIRST, Durable(OLD, 5, is_sealed=True))
    replica.step(2, Heartbeat(Ballot(2, ROUNDS_PER_EPOCH + 1, 2), 1, 9), 0.0)
    replica.tick(10.0)
    assert not sent(replica) and replica.deadline > 10.0
    replica.configure(SECOND, 10.0)
    replica.tick(10.0)
    assert Send(2, Fetch(OPENING, 6)) in sent(replica)


def test_older_configuration_is_ignored() -> None:
    replica = start(SECOND, Durable(OPENING, 5))
    replica.configure(FIRST, 0.0)
    assert (replica.epoch, replica.configuration, replica.others, replica.peers) == (2, SECOND, (2, 4), (2, 3, 4))


@pytest.mark.parametrize(("configuration", "decided_through"), [(FIRST, 5), (SECOND, 4)])
def test_a_voter_that_is_behind_its_epoch_probes_instead_of_campaigning(
    configuration: Configuration, decided_through: int
) -> None:
    replica = start(configuration, Durable(OPENING, decided_through))
    replica.tick(10.0)
    assert sent(replica) == [Send(peer, Probe(OPENING, decided_through)) for peer in (2, 3, 4)]


def test_a_founder_without_a_store_sends_no_probe() -> None:
    replica = start(FIRST, Durable(OLD, 5))
    replica.resign(0.0)
    replica.tick(10.0)
    assert not sent(replica)


def test_a_candidate_that_installs_a_snapshot_of_a_later_epoch_does_not_take_office() -> None:
    replica = start(FIRST, Durable(OLD))
    replica.tick(10.0)
    replica.step(2, PrePromise(Ballot(1, 8, 1), True, OLD, 0), 10.0)
    replica.step(2, Promise(replica.ballot, (), 5), 10.0)
    replica.step(3, Promise(replica.ballot, (), 0), 10.0)
    assert replica.role == "candidate"
    replica.install(9, SECOND, 10.0)
    assert (replica.role, replica.ballot, replica.decided_through) == ("follower", OPENING, 9)


def test_rounds_start_above_the_previous_epoch_and_ignore_other_epochs() -> None:
    replica = start(SECOND, Durable(OLD, 5))
    replica.step(2, PrePrepare(Ballot(1, 5 * ROUNDS_PER_EPOCH, 2), 0), 0.0)
    replica.step(2, PrePrepare(Ballot(3, 2 * ROUNDS_PER_EPOCH + 1, 2), 0), 0.0)
    replica.ready()
    replica.tick(10.0)
    assert {send.message.ballot for send in sent(replica)} == {Ballot(2, ROUNDS_PER_EPOCH + 1, 1)}


def test_leader_of_an_older_epoch_gets_a_nack_with_the_later_promise() -> None:
    replica = start(SECOND, Durable(OPENING, 5))
    replica.step(3, Heartbeat(Ballot(1, 9, 3), 1, 4), 0.0)
    assert sent(replica) == [Send(3, Nack(Ballot(1, 9, 3), OPENING))]


@pytest.mark.parametrize(("command", "leads"), [("propose 1 a", False), ("seal 1 -> 2", True)])
def test_a_later_epoch_deposes_a_leader_unless_it_can_decide_the_seal_itself(command: str, leads: bool) -> None:
    script = led()
    play_on(script, command)
    leader = script.group.members[1].up
    leader.step(2, Nack(leader.ballot, OPENING), script.group.now)
    assert leader.leads == leads


def test_entries_of_a_later_epoch_are_learned_only_after_its_seal() -> None:
    replica = start(FIRST, Durable(OLD, 4))
    later = Ballot(2, ROUNDS_PER_EPOCH + 1, 2)
    replica.step(2, Heartbeat(later, 1, 6), 0.0)
    replica.tick(0.0)
    replica.step(2, Decided(OLD, 5, (Entry(5, OLD, b"no seal"), Entry(6, later, b"")), 6), 0.0)
    assert (replica.decided_through, replica.ballot) == (4, OLD)


@pytest.mark.parametrize(
    ("copy", "marked_through", "decided_through"),
    [(OLD, 5, 5), (Ballot(1, 8, 3), 5, 5), (Ballot(1, 6, 3), 5, 4), (OPENING, 5, 4), (OLD, 4, 4)],
)
def test_only_a_copy_that_must_be_the_decided_entry_repairs_a_slot(
    copy: Ballot, marked_through: int, decided_through: int
) -> None:
    replica = start(FIRST, Durable(OPENING, 4, faulty=(Faulty(5, OLD),), marked_through=marked_through))
    replica.step(2, Progress(OPENING, 4, (Entry(5, copy, SEAL),)), 0.0)
    assert replica.decided_through == decided_through


def test_responses_of_a_learner_are_not_counted() -> None:
    script = led()
    play_on(script, "propose 1 a", "read 1 7", "drop")
    leader, now = script.group.members[1].up, script.group.now
    assert leader.leadership is not None
    responses: list[Message] = [Accepted(leader.ballot, (2,)), HeartbeatAck(leader.ballot, leader.leadership.nonce, 1)]
    for response in responses:
        leader.step(4, response, now)
    assert not leader.ready()
    assert [leader.leadership.read_index_for(replica, leader.ballot) for replica in (2, 4)] == [1, None]


def test_leadership_is_never_transferred_to_a_learner() -> None:
    script = led()
    leader, learner, now = script.group.members[1].up, script.group.members[4].up, script.group.now
    assert not leader.transfer(4, now)
    learner.step(1, TakeOver(leader.ballot), now)
    assert (learner.role, learner.elections) == ("learner", 0)


def test_idle_heartbeats_reach_learners_and_need_no_step() -> None:
    script = led()
    leader, learner = script.group.members[1].up, script.group.members[4].up
    now = leader.deadline
    sends = leader.idle_heartbeats(now, now + 1)
    assert [send.to for send in sends] == [2, 3, 4]
    heartbeat = sends[-1].message
    assert isinstance(heartbeat, Heartbeat)
    ack = learner.receive_idle_heartbeat(1, heartbeat, now)
    assert ack is not None and leader.receive_idle_ack(4, ack, now + 10)
    assert leader.leadership is not None and not leader.leadership.has_active_quorum(now + 10)


@pytest.mark.deep
def test_nothing_is_proposed_after_a_seal_but_a_stale_seal_is_an_ordinary_entry() -> None:
    script = led()
    leader, now = script.group.members[1].up, script.group.now
    assert [leader.propose(payload, now) for payload in (encode_seal(2, {1: ""}), SEAL, SEAL, b"a")] == [
        2,
        3,
        None,
        None,
    ]


def test_a_pause_can_be_ended_and_does_not_outlive_the_leadership() -> None:
    script = led()
    leader = script.group.members[1].up
    for is_paused in (True, False, True):
        leader.pause_proposals(is_paused)
        assert leader.has_room != is_paused
    play_on(script, "seal 1 -> 1 2 4", "deliver", "elapse 0 delivering")
    assert leader.has_room


def test_a_leader_with_a_backlog_serves_the_fetch_of_a_voter_that_has_missed_the_seal() -> None:
    replica = start(SECOND, Durable(OPENING, 5))
    replica.tick(10.0)
    ballot = sent(replica)[0].message.ballot
    for voter in (2, 4):
        replica.step(voter, PrePromise(ballot, True, OPENING, 5), 10.0)
    for voter in (1, 4):
        replica.step(voter, Promise(replica.ballot, (), 5), 10.0)
    replica.tick(10.2)
    replica.leadership.overtake(2)

    replica.step(2, Fetch(OLD, 3), 10.2)
    assert [(each.to, each.first, each.through) for each in replica.ready().serve] == [(2, 3, 5)]
