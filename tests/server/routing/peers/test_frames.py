"""Frames between nodes are reassembled from arbitrary fragments, and invalid data is detected before it is used."""

import struct
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.routing.peers.frames import FRAME_BYTES_MAX, HEADER_BYTES, FrameReader, MalformedFrame, encode, seal
from ostraka_server.wire.replica_pb2 import Frame

frames = st.lists(st.binary(max_size=30), max_size=4).map(lambda messages: Frame(messages=messages))


@given(st.lists(frames, max_size=6), st.lists(st.integers(1, 40), min_size=1))
def test_frames_survive_arbitrary_fragmentation(sent: list[Frame], pieces: list[int]) -> None:
    stream = b"".join(map(encode, sent))
    reader = FrameReader()
    received: list[Frame] = []
    step = 0
    while stream:
        length = pieces[step % len(pieces)]
        step += 1
        received += reader.feed(stream[:length])
        stream = stream[length:]
    assert received == sent


def test_complete_frames_are_delivered_before_later_damage_is_detected() -> None:
    good = Frame(messages=[b"good"])
    feeding = FrameReader().feed(encode(good) + b"\xff" * HEADER_BYTES)
    assert next(feeding) == good
    with pytest.raises(MalformedFrame):
        next(feeding)


@given(frames, st.data())
def test_flipped_bit_is_detected_without_waiting_for_more_data(frame: Frame, data: st.DataObject) -> None:
    damaged = bytearray(encode(frame))
    damaged[data.draw(st.integers(0, len(damaged) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(MalformedFrame):
        list(FrameReader().feed(bytes(damaged)))


def test_corrupted_length_is_detected_from_the_header_alone() -> None:
    """In stack seed 176, the connection waited for 256 KiB, which would have taken an hour of heartbeats."""
    damaged = bytearray(encode(Frame(messages=[b"beat"]))[:HEADER_BYTES])
    damaged[1] ^= 4
    with pytest.raises(MalformedFrame, match="header"):
        list(FrameReader().feed(bytes(damaged)))


def test_oversized_length_is_rejected_immediately() -> None:
    description = struct.pack(">II", FRAME_BYTES_MAX + 1, 0)
    with pytest.raises(MalformedFrame, match=str(FRAME_BYTES_MAX)):
        list(FrameReader().feed(description + struct.pack(">I", crc32(description))))


def test_invalid_payload_with_a_valid_checksum_is_rejected() -> None:
    with pytest.raises(MalformedFrame, match="not a wire"):
        list(FrameReader().feed(seal(b"\xff\xff\xff")))


def test_greeting_of_another_protocol_is_rejected() -> None:
    with pytest.raises(MalformedFrame):
        list(FrameReader().feed(b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n"))


@given(st.binary(max_size=100))
def test_arbitrary_bytes_are_frames_malformed_or_incomplete(data: bytes) -> None:
    try:
        received = list(FrameReader().feed(data))
    except MalformedFrame:
        return
    assert all(isinstance(frame, Frame) for frame in received)
