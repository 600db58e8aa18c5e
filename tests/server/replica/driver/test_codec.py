"""Tests of encoding and decoding replica messages."""

import dataclasses
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.base.values import Ballot, Entry, Faulty
from ostraka_server.replica.driver import codec
from ostraka_server.replica.driver.codec import ReplicaMessage
from ostraka_server.rules.paxos import messages as m
from ostraka_server.wire import replica_pb2 as wire

numbers = st.integers(0, 2**64 - 1)
ballots = st.builds(Ballot, st.integers(0, 2**32 - 1), numbers, numbers)
entries = st.builds(Entry, numbers, ballots, st.binary(max_size=20))
FIELDS = {
    Ballot: ballots,
    int: numbers,
    bool: st.booleans(),
    bytes: st.binary(max_size=40),
    tuple[Faulty, ...]: st.lists(st.builds(Faulty, numbers, ballots), max_size=4).map(tuple),
    tuple[Entry, ...]: st.lists(entries, max_size=4).map(tuple),
    tuple[int, ...]: st.lists(numbers, max_size=4).map(tuple),
}


def messages_of(kind: type) -> st.SearchStrategy[ReplicaMessage]:
    built: st.SearchStrategy[ReplicaMessage] = st.builds(
        kind, **{f.name: FIELDS[f.type] for f in dataclasses.fields(kind)}
    )
    # In an Accept, every entry has the ballot of the message.
    return built.map(_of_one_ballot) if kind is m.Accept else built


def _of_one_ballot(message: ReplicaMessage) -> m.Message:
    assert isinstance(message, m.Accept)
    return m.Accept(
        message.ballot,
        tuple(e._replace(ballot=message.ballot) for e in message.entries),
        message.decided_through,
    )


KINDS = get_args(ReplicaMessage)


@pytest.mark.scaled
@pytest.mark.parametrize("kind", KINDS)
def test_every_message_survives_a_round_trip(kind: type) -> None:
    @given(messages_of(kind), st.integers(0, 2**32 - 1), numbers, numbers)
    def check(message: ReplicaMessage, group: int, sender: int, receiver: int) -> None:
        data = codec.encode(group, sender, receiver, message)
        assert codec.decode(data) == (group, sender, receiver, message)

    check()


def test_every_body_on_the_wire_has_a_message() -> None:
    bodies = {field.name for field in wire.Message.DESCRIPTOR.oneofs_by_name["body"].fields}
    assert bodies == codec._DECODERS.keys() | {"beats"}
    assert set(KINDS) == codec._ENCODERS.keys() | {m.Accept}


@pytest.mark.parametrize("kind", [m.Heartbeat, m.HeartbeatAck])
def test_heartbeats_of_many_groups_are_one_message(kind: type[m.Heartbeat] | type[m.HeartbeatAck]) -> None:
    leader = 5 if kind is m.Heartbeat else 6
    beats = [(group, kind(Ballot(1, 3 + group, leader), 7 * group, 100 + group)) for group in (1, 2, 9)]
    data = codec.encode_beats(5, 6, beats)
    assert codec.decode_all(data) == [(group, 5, 6, beat) for group, beat in beats]
    with pytest.raises(codec.MalformedMessage):
        codec.decode(data)


def test_batched_acknowledgements_say_which_replicas_are_behind() -> None:
    beats = [(group, m.HeartbeatAck(Ballot(1, 3, 6), 7, 100, is_behind=group == 2)) for group in (1, 2, 9)]
    assert codec.decode_all(codec.encode_beats(5, 6, beats)) == [(group, 5, 6, beat) for group, beat in beats]


def test_heartbeats_with_a_missing_value_are_malformed() -> None:
    beats = wire.Beats(group=[1, 2], epoch=[1, 1], round=[3, 3], nonce=[1], decided_through=[1, 1])
    with pytest.raises(codec.MalformedMessage):
        codec.decode_all(wire.Message(sender=5, receiver=6, beats=beats).SerializeToString())


def test_a_message_without_a_body_is_malformed() -> None:
    with pytest.raises(codec.MalformedMessage):
        codec.decode(wire.Message(group=1, sender=2, receiver=3).SerializeToString())


def test_empty_input_is_malformed() -> None:
    with pytest.raises(codec.MalformedMessage):
        codec.decode(b"")


@given(st.binary(max_size=60))
def test_any_bytes_are_a_message_or_malformed(data: bytes) -> None:
    try:
        *_, message = codec.decode(data)
    except codec.MalformedMessage:
        return
    assert isinstance(message, KINDS)


@given(st.one_of(*map(messages_of, KINDS)), st.data())
def test_damaged_bytes_are_a_message_or_malformed(message: ReplicaMessage, data: st.DataObject) -> None:
    encoded = bytearray(codec.encode(1, 2, 3, message))
    encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    cut = data.draw(st.integers(0, len(encoded)))
    for damaged in (bytes(encoded), bytes(encoded[:cut])):
        try:
            *_, decoded = codec.decode(damaged)
        except codec.MalformedMessage:
            continue
        assert isinstance(decoded, KINDS)


def test_batched_acknowledgements_say_whether_their_sender_is_syncing() -> None:
    beats = [(group, m.HeartbeatAck(Ballot(1, 1, 6), 1, 1, is_syncing=group == 2)) for group in (1, 2)]
    batch = wire.Message.FromString(codec.encode_beats(5, 6, beats))
    assert [ack.is_syncing for *_, ack in codec.decode_all(batch.SerializeToString())] == [False, True]


def test_acknowledgements_report_orphans_alone_and_in_a_batch() -> None:
    beats = [(group, m.HeartbeatAck(Ballot(1, 1, 6), 1, 1, last_orphan=slot)) for group, slot in ((1, 0), (2, 7))]
    assert [(group, ack) for group, *_, ack in codec.decode_all(codec.encode_beats(5, 6, beats))] == beats
    assert [codec.decode(codec.encode(group, 5, 6, ack))[-1].last_orphan for group, ack in beats] == [0, 7]
