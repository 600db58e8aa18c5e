"""Tests of the batches with which a replica responds to fetches."""

from math import inf

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.driver.fetches import IN_FLIGHT_BYTES_MAX, FetchStream
from ostraka_server.rules.paxos import ServeDecided

PAYLOAD = bytes(IN_FLIGHT_BYTES_MAX // 8)


def new_stream():
    """Return a stream whose batches have two entries, and whose window has four batches."""
    return FetchStream(lambda first, _: [Entry(first + n, Ballot(1, 1, 1), PAYLOAD) for n in (0, 1)], arrival_s=1.0)


def fetch(stream, first, *, now=0.0, queued_at=-inf, epoch=1):
    request = ServeDecided(2, Ballot(epoch, 1, 1), first, 12)
    return [batch.first for batch in stream.respond(request, now, queued_at)]


def test_each_fetch_refills_the_window():
    stream = new_stream()
    assert [fetch(stream, first) for first in (1, 3, 5, 7)] == [[1, 3, 5], [7, 9], [11], []]


def test_batches_are_repeated_only_after_they_had_time_to_arrive():
    stream = new_stream()
    fetch(stream, 1)
    assert fetch(stream, 1, now=0.9) == []
    assert fetch(stream, 1, now=5.0, queued_at=4.1) == []
    assert fetch(stream, 1, now=5.2, queued_at=4.1) == [1, 3, 5]


def test_entries_that_were_discarded_after_a_seal_are_sent_again_immediately():
    stream = new_stream()
    fetch(stream, 1)
    assert fetch(stream, 3, epoch=2) == [3, 5, 7]
