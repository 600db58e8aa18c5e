"""Tests gRPC over HTTP/2 without I/O, with frames that grpcio sends rarely or never."""

import pytest
from hpack import Encoder
from hyperframe.frame import DataFrame, GoAwayFrame, HeadersFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from ostraka._transport import EXCHANGE
from ostraka._transport.http2 import MESSAGE_BYTES_MAX, WINDOW_BYTES, Http2
from ostraka.errors import Status

RESPONSE = {":status": "200", "content-type": "application/grpc"}
REFUSED_STREAM = 7


def receive(http2, *frames):
    http2.receive(b"".join(frame.serialize() for frame in frames))


def headers(rpc, fields, *flags):
    return HeadersFrame(rpc.id, Encoder().encode(fields), flags=["END_HEADERS", *flags])


def framed(message):
    return b"\0" + len(message).to_bytes(4) + message


@pytest.fixture
def http2():
    connection = Http2("n1:7401", None)
    for byte in SettingsFrame().serialize():
        connection.receive(bytes([byte]))
    assert connection.is_ready
    return connection


def test_a_goaway_ends_only_the_calls_that_the_server_has_not_accepted(http2):
    accepted, ignored, contradictory = (http2.start(EXCHANGE) for _ in range(3))
    receive(http2, headers(contradictory, RESPONSE), GoAwayFrame(0, accepted.id))
    assert not http2.takes_rpcs
    assert (ignored.status.code, ignored.status.detail.surely_not_done) == (Status.UNAVAILABLE, True)
    assert not contradictory.status.detail.surely_not_done
    http2.send(accepted, b"request")
    assert http2.data_to_send().endswith(framed(b"request"))
    receive(http2, headers(accepted, RESPONSE), DataFrame(accepted.id, framed(b"response")))
    assert http2.take(accepted) == b"response"
    http2.receive(b"")
    assert (accepted.status.code, accepted.status.detail.surely_not_done) == (Status.UNAVAILABLE, False)


@pytest.mark.parametrize("code", [0, 2, REFUSED_STREAM, 8, 99])
def test_a_reset_leaves_the_outcome_unknown(http2, code):
    rpc = http2.start(EXCHANGE)
    receive(http2, RstStreamFrame(rpc.id, code))
    assert (rpc.status.code, rpc.status.detail.surely_not_done) == (Status.UNAVAILABLE, False)
    assert http2.takes_rpcs


def test_an_upload_waits_for_both_windows(http2):
    rpc = http2.start(EXCHANGE)
    http2.send(rpc, bytes(100_000))
    waiting = len(framed(bytes(100_000))) - 65_535
    assert len(rpc.unsent) == waiting
    receive(http2, WindowUpdateFrame(0, 100_000))
    assert len(rpc.unsent) == waiting
    receive(http2, WindowUpdateFrame(rpc.id, 100_000))
    assert not rpc.unsent


def test_unread_messages_stop_their_own_call_but_not_the_connection(http2):
    rpc, message = http2.start(EXCHANGE), framed(bytes(2**17 - 5))
    http2.data_to_send()
    receive(http2, headers(rpc, RESPONSE), *[DataFrame(rpc.id, message)] * (WINDOW_BYTES // len(message)))
    assert http2.data_to_send() == WindowUpdateFrame(0, WINDOW_BYTES // 4).serialize() * 4
    while rpc.inbox:
        http2.take(rpc)
    assert http2.data_to_send() == WindowUpdateFrame(rpc.id, WINDOW_BYTES // 4).serialize() * 4


def test_a_change_of_the_initial_window_applies_to_a_running_upload(http2):
    rpc = http2.start(EXCHANGE)
    receive(http2, SettingsFrame(0, {SettingsFrame.INITIAL_WINDOW_SIZE: 10}))
    http2.send(rpc, bytes(95), is_last=True)
    assert http2.data_to_send().endswith(DataFrame(rpc.id, framed(bytes(95))[:10]).serialize())
    receive(http2, SettingsFrame(0, {SettingsFrame.INITIAL_WINDOW_SIZE: 0}), WindowUpdateFrame(rpc.id, 10))
    assert len(rpc.unsent) == 90
    receive(http2, SettingsFrame(0, {SettingsFrame.INITIAL_WINDOW_SIZE: 90}))
    last = DataFrame(rpc.id, bytes(90)).serialize() + DataFrame(rpc.id, flags=["END_STREAM"]).serialize()
    assert http2.data_to_send().endswith(last)


def test_padded_data_that_arrives_byte_by_byte_yields_its_message(http2):
    rpc = http2.start(EXCHANGE)
    receive(http2, headers(rpc, RESPONSE))
    for byte in DataFrame(rpc.id, framed(b"response"), pad_length=7, flags=["PADDED", "END_STREAM"]).serialize():
        http2.receive(bytes([byte]))
    assert list(rpc.inbox) == [b"response"]
    assert "without a status" in rpc.status.message


@pytest.mark.parametrize(
    "frame",
    [
        pytest.param("000001 00 08 00000001 05", id="too much padding"),
        pytest.param("000001 08 00 00000000 01", id="short window update"),
        pytest.param("000001 07 00 00000000 01", id="short goaway"),
        pytest.param("ffffff 00 00 00000001", id="oversized frame"),
    ],
)
def test_a_malformed_frame_breaks_the_connection(http2, frame):
    rpc = http2.start(EXCHANGE)
    http2.receive(bytes.fromhex(frame))
    assert "not valid HTTP/2" in rpc.status.message
    assert not http2.takes_rpcs


def test_an_oversized_response_fails_only_its_call(http2):
    rpc = http2.start(EXCHANGE)
    receive(http2, headers(rpc, RESPONSE), DataFrame(rpc.id, b"\0" + (MESSAGE_BYTES_MAX + 1).to_bytes(4)))
    receive(http2, DataFrame(rpc.id, b"more"), headers(rpc, {"grpc-status": "0"}, "END_STREAM"))
    assert rpc.status.code == Status.RESOURCE_EXHAUSTED
    assert http2.takes_rpcs
