"""Requests for a read index: a follower gives each a unique nonce, and a leader tracks the requesters."""

from math import inf

from ostraka_server.base.values import Ballot
from ostraka_server.replica.shard.reads.read_index import (
    IncomingRequests,
    OutgoingRequests,
    ReadIndexRequest,
    ReadIndexResponse,
)

BALLOT = Ballot(1, 5, 2)


def test_response_completes_only_the_request_with_its_nonce() -> None:
    outgoing = OutgoingRequests(1.0)
    outgoing.start(7, 2, 0.0)
    assert not outgoing.complete(6)
    assert outgoing.in_flight
    assert outgoing.complete(7)
    assert not outgoing.in_flight
    assert not outgoing.complete(7), "a duplicate response is ignored"


def test_response_completes_the_earlier_requests_and_no_later_one() -> None:
    outgoing = OutgoingRequests(1.0)
    for nonce in 7, 8, 9, 10:
        outgoing.start(nonce, 2, nonce)
    assert outgoing.complete(11) == [], "an earlier run of the process may have used a higher nonce"
    assert outgoing.complete(8) == [7, 8]
    assert outgoing.deadline == 10.0
    assert outgoing.abandon(2, 10.0) == [9, 10]


def test_request_is_abandoned_after_its_timeout() -> None:
    outgoing = OutgoingRequests(1.0)
    outgoing.start(7, 2, 0.0)
    assert outgoing.abandon(2, 0.9) == []
    assert outgoing.deadline == 1.0
    assert outgoing.abandon(2, 1.0) == [7]
    assert outgoing.deadline == inf
    assert not outgoing.complete(7), "its reads wait for a later request"


def test_request_is_abandoned_when_the_leader_changes() -> None:
    outgoing = OutgoingRequests(1.0)
    outgoing.start(7, 2, 0.0)
    assert outgoing.abandon(3, 0.1) == [7]
    outgoing.start(8, 3, 0.1)
    assert outgoing.abandon(None, 0.2) == [8]


def test_a_response_never_makes_the_deadline_earlier() -> None:
    """The driver sets its timer only when a request is sent, and a response ends the backoff."""
    outgoing = OutgoingRequests(1.0)
    outgoing.start(6, 2, 0.0)
    outgoing.abandon(2, 1.0)
    outgoing.start(7, 2, 1.0)
    outgoing.start(8, 2, 1.1)
    outgoing.complete(7)
    outgoing.start(9, 2, 1.2)
    known = outgoing.deadline
    outgoing.complete(8)
    assert outgoing.deadline >= known


def test_timeout_backs_off_exponentially_until_a_response_arrives() -> None:
    outgoing = OutgoingRequests(1.0)
    now, waits = 0.0, []
    for nonce in range(7):
        outgoing.start(nonce, 2, now)
        waits.append(outgoing.deadline - now)
        now = outgoing.deadline
        assert outgoing.abandon(2, now) == [nonce]
    assert waits == [1.0, 2.0, 4.0, 8.0, 16.0, 16.0, 16.0]
    outgoing.start(7, 2, now)
    assert outgoing.complete(7)
    outgoing.start(8, 2, now)
    assert outgoing.deadline == now + 1.0


def test_requesters_get_the_index_of_a_read_that_began_after_their_request() -> None:
    incoming = IncomingRequests()
    incoming.add(2, ReadIndexRequest(BALLOT, 20))
    incoming.add(3, ReadIndexRequest(BALLOT, 30))
    incoming.assign(1)
    incoming.add(2, ReadIndexRequest(BALLOT, 21))
    assert incoming.confirm(1, 9, BALLOT) == [
        (2, ReadIndexResponse(BALLOT, 20, 9, decided=True)),
        (3, ReadIndexResponse(BALLOT, 30, 9, decided=True)),
    ]
    assert incoming, "the later request waits for its own read"
    incoming.assign(2)
    assert not incoming
    assert incoming.confirm(2, 11, BALLOT) == [(2, ReadIndexResponse(BALLOT, 21, 11, decided=True))]


def test_only_the_latest_request_of_a_replica_counts() -> None:
    incoming = IncomingRequests()
    incoming.add(2, ReadIndexRequest(BALLOT, 20))
    incoming.add(2, ReadIndexRequest(BALLOT, 21))
    incoming.assign(1)
    assert incoming.confirm(1, 9, BALLOT) == [(2, ReadIndexResponse(BALLOT, 21, 9, decided=True))]


def test_former_leader_responds_to_no_request() -> None:
    incoming = IncomingRequests()
    incoming.add(2, ReadIndexRequest(BALLOT, 20))
    incoming.assign(1)
    incoming.add(3, ReadIndexRequest(BALLOT, 30))
    incoming.clear()
    assert not incoming
    assert incoming.confirm(1, 9, BALLOT) == []


def test_read_index_of_another_ballot_is_not_marked_as_decided() -> None:
    incoming = IncomingRequests()
    incoming.add(2, ReadIndexRequest(BALLOT, 20))
    incoming.assign(1)
    assert incoming.confirm(1, 9, Ballot(1, 6, 2)) == [(2, ReadIndexResponse(BALLOT, 20, 9, decided=False))]
