"""The order and the uniqueness of ballots."""

from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.base.values import NO_BALLOT, Ballot
from ostraka_server.rules.paxos import PaxosConfig
from ostraka_server.rules.paxos.messages import PrePrepare, PrePromise
from tests.server.rules.paxos.group import Group

numbers = st.integers(1, 1 << 63)
ballots = st.builds(Ballot, numbers, numbers, numbers)
close_ballots = st.builds(Ballot, *[st.integers(1, 3)] * 3)
"""Ballots built from few numbers, so that ties are common."""


@given(close_ballots, close_ballots)
def test_ballots_are_ordered_by_epoch_then_round_then_replica(one: Ballot, other: Ballot) -> None:
    if one.epoch != other.epoch:
        assert (one < other) == (one.epoch < other.epoch)
    elif one.round != other.round:
        assert (one < other) == (one.round < other.round)
    else:
        assert (one < other) == (one.replica < other.replica)


@given(close_ballots, close_ballots, close_ballots)
def test_the_order_is_total(one: Ballot, two: Ballot, three: Ballot) -> None:
    assert (one < two) + (one == two) + (one > two) == 1
    if one <= two <= three:
        assert one <= three


def test_two_replicas_never_share_a_ballot() -> None:
    """Three replicas campaign for the same round, because none has received a promise request from another."""
    group = Group(3, PaxosConfig())
    for member in group.members.values():
        member.start(group.now)
    for member in group.members.values():
        group.time_out(member)
    while flights := group.take(lambda flight: isinstance(flight[2], PrePrepare | PrePromise)):
        for flight in flights:
            group.deliver(flight)
    used = [member.up.ballot for member in group.members.values()]
    assert len({ballot.round for ballot in used}) == 1
    assert len(set(used)) == 3


@given(ballots, numbers)
def test_a_higher_round_beats_every_replica_of_a_lower_one(ballot: Ballot, replica: int) -> None:
    assert Ballot(ballot.epoch, ballot.round + 1, replica) > ballot


@given(ballots)
def test_no_ballot_is_lower_than_every_real_ballot(ballot: Ballot) -> None:
    assert ballot > NO_BALLOT
