"""Tests the rules of RFC 9113 and of `Http2` itself, without an event loop. Section numbers refer to that RFC."""

from typing import Any

import pytest

from ostraka_server.api.http2.frames import ErrorCode, Headers, header_block
from ostraka_server.api.http2.protocol import (
    CONNECTION_WINDOW_BYTES,
    OUTPUT_BYTES,
    OUTPUT_BYTES_MAX,
    Http2,
    Http2Settings,
    Http2Stream,
)
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    NUMBER_MAX,
    PROTOCOL_ERROR,
    RST_STREAM,
    Frame,
    frame,
    settings,
)

SETTINGS = Http2Settings(
    streams_max=3, window_bytes=h2.WINDOW_BYTES, header_bytes_max=1000, ping_interval_min_s=1, ping_strikes_max=0
)
BLOCK = header_block([(b":path", b"/")])
TRAILERS = header_block([(b"status", b"0")])
UNLIMITED = 1 << 30


def opening(stream: int, flags: int = 0) -> bytes:
    return frame(HEADERS, END_HEADERS | flags, stream, BLOCK)


def grant(stream: int, size: int) -> bytes:
    return frame(h2.WINDOW_UPDATE, 0, stream, size.to_bytes(4))


def reset_frame(stream: int, code: int) -> Frame:
    return Frame(RST_STREAM, 0, stream, code.to_bytes(4))


class Recorder:
    """A `Receiver` that records its calls."""

    def __init__(self) -> None:
        self.events: list[object] = []

    def on_data(self, data: bytes, is_last: bool) -> None:
        self.events.append((data, is_last))

    def on_sent(self) -> None:
        self.events.append("sent")

    def on_closed(self) -> None:
        self.events.append("closed")


class Peer:
    """The client's view of one `Http2`."""

    def __init__(self, *, greets: bool = True, **changes: Any) -> None:
        self.http = Http2(SETTINGS._replace(**changes), self._accept)
        self.events: dict[int, list[object]] = {}
        """The calls that the receiver of each accepted stream has had."""
        self.send(h2.PREFACE + settings({}) if greets else b"")

    def send(self, *data: bytes) -> list[Frame]:
        """Process the data, and return the output."""
        self.http.feed(b"".join(data))
        self.http.process(UNLIMITED, 0.0)
        return self.output()

    def output(self) -> list[Frame]:
        data, at, found = self.http.take_output(0.0), 0, []
        while at < len(data):
            end = at + 9 + int.from_bytes(data[at : at + 3])
            found.append(Frame(data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : at + 9]), data[at + 9 : end]))
            at = end
        return found

    def open(self, number: int, flags: int = 0) -> Http2Stream:
        assert not self.send(opening(number, flags))
        return self.http.streams[number]

    def _accept(self, stream: Http2Stream, headers: Headers) -> Recorder:
        self.events[stream.id] = (recorder := Recorder()).events
        return recorder


def goaway_in(frames: list[Frame]) -> tuple[int, int]:
    """Return the last stream and the error code of the GOAWAY that ends the frames."""
    assert frames[-1].kind == h2.GOAWAY
    return int.from_bytes(frames[-1].payload[:4]), int.from_bytes(frames[-1].payload[4:8])


CONNECTION_ERRORS = {
    "4.2 a frame of 16,385 bytes": (frame(0x77, payload=bytes(16_385))[:9], FRAME_SIZE_ERROR),
    "4.3 an invalid block on a closed stream": (h2.reset(3) + frame(HEADERS, 5, 3, b"\x80"), h2.COMPRESSION_ERROR),
    "5.1 DATA on an idle stream": (frame(DATA, 0, 5), PROTOCOL_ERROR),
    "5.1 RST_STREAM on an idle stream": (h2.reset(5), PROTOCOL_ERROR),
    "5.1 WINDOW_UPDATE on an idle stream": (grant(5, 1), PROTOCOL_ERROR),
    "5.1.1 HEADERS on an even stream": (opening(4), PROTOCOL_ERROR),
    "5.1.1 DATA on an even stream": (frame(DATA, 0, 2), PROTOCOL_ERROR),
    "5.5 an unknown frame within a block": (frame(HEADERS, 0, 5) + frame(0x77), PROTOCOL_ERROR),
    "6.1 DATA without a stream": (frame(DATA), PROTOCOL_ERROR),
    "6.1 padding that fills more than its frame": (frame(DATA, h2.PADDED, 3, b"\2x"), PROTOCOL_ERROR),
    "6.1 padding without its length": (frame(DATA, h2.PADDED, 3), PROTOCOL_ERROR),
    "6.2 HEADERS without a stream": (opening(0), PROTOCOL_ERROR),
    "6.2 HEADERS with a short priority": (frame(HEADERS, h2.HAS_PRIORITY, 5, bytes(4)), FRAME_SIZE_ERROR),
    "6.3 PRIORITY without a stream": (frame(h2.PRIORITY, 0, 0, bytes(5)), PROTOCOL_ERROR),
    "6.3 PRIORITY of the wrong size": (frame(h2.PRIORITY, 0, 3, bytes(6)), FRAME_SIZE_ERROR),
    "6.4 RST_STREAM without a stream": (h2.reset(0), PROTOCOL_ERROR),
    "6.4 RST_STREAM of the wrong size": (frame(RST_STREAM, 0, 3, bytes(3)), FRAME_SIZE_ERROR),
    "6.5 SETTINGS on a stream": (frame(h2.SETTINGS, 0, 3), PROTOCOL_ERROR),
    "6.5 SETTINGS of the wrong size": (frame(h2.SETTINGS, 0, 0, bytes(7)), FRAME_SIZE_ERROR),
    "6.5 an acknowledgement with settings": (frame(h2.SETTINGS, ACK, 0, bytes(6)), FRAME_SIZE_ERROR),
    "6.5.2 an invalid ENABLE_PUSH": (settings({h2.ENABLE_PUSH: 2}), PROTOCOL_ERROR),
    "6.5.2 too small a frame size": (settings({h2.MAX_FRAME_SIZE: 16_383}), PROTOCOL_ERROR),
    "6.5.2 too large a frame size": (settings({h2.MAX_FRAME_SIZE: 1 << 24}), PROTOCOL_ERROR),
    "6.5.2 too large an initial window": (settings({INITIAL_WINDOW_SIZE: 1 << 31}), FLOW_CONTROL_ERROR),
    "6.7 PING on a stream": (frame(h2.PING, 0, 3, bytes(8)), PROTOCOL_ERROR),
    "6.7 PING of the wrong size": (frame(h2.PING, 0, 0, bytes(9)), FRAME_SIZE_ERROR),
    "6.8 GOAWAY on a stream": (frame(h2.GOAWAY, 0, 3, bytes(8)), PROTOCOL_ERROR),
    "6.8 a short GOAWAY": (frame(h2.GOAWAY, 0, 0, bytes(7)), FRAME_SIZE_ERROR),
    "6.9 WINDOW_UPDATE of 0": (grant(0, 0), PROTOCOL_ERROR),
    "6.9 WINDOW_UPDATE of the wrong size": (frame(h2.WINDOW_UPDATE, 0, 0, bytes(5)), FRAME_SIZE_ERROR),
    "6.9.1 too large a window for the connection": (grant(0, NUMBER_MAX - h2.WINDOW_BYTES + 1), FLOW_CONTROL_ERROR),
    "6.9.2 settings that overflow a window": (
        grant(3, 1) + settings({INITIAL_WINDOW_SIZE: NUMBER_MAX}),
        FLOW_CONTROL_ERROR,
    ),
    "6.10 CONTINUATION without a stream": (frame(CONTINUATION), PROTOCOL_ERROR),
    "6.10 CONTINUATION after a whole block": (frame(CONTINUATION, END_HEADERS, 3), PROTOCOL_ERROR),
    "6.10 CONTINUATION on another stream": (frame(HEADERS, 0, 5) + frame(CONTINUATION, 0, 3), PROTOCOL_ERROR),
    "8.4 PUSH_PROMISE": (frame(h2.PUSH_PROMISE, END_HEADERS, 3, bytes(4)), PROTOCOL_ERROR),
    "10.5.1 too large a block": (frame(HEADERS, 0, 5) + 64 * frame(CONTINUATION, 0, 5, bytes(3)), h2.ENHANCE_YOUR_CALM),
    "4.3 a divided block that ends within a field": (
        frame(HEADERS, 0, 5) + frame(CONTINUATION, END_HEADERS, 5, b"\x01\x05a"),
        h2.COMPRESSION_ERROR,
    ),
}


@pytest.mark.parametrize("name", CONNECTION_ERRORS)
def test_a_connection_error_closes_all_streams_and_ends_the_input(name: str) -> None:
    peer, (data, code) = Peer(), CONNECTION_ERRORS[name]
    peer.open(3)
    assert goaway_in(peer.send(data, opening(7))) == (3, code)
    assert peer.http.is_closed and peer.events == {3: ["closed"]}
    assert not peer.send(settings({})) and not peer.http.input_bytes


@pytest.mark.parametrize(
    "start", [b"GET / HTTP/1.1", h2.PREFACE[:-1] + b"x", h2.PREFACE + opening(1), h2.PREFACE + frame(h2.SETTINGS, ACK)]
)
def test_a_connection_must_start_with_the_preface_and_settings(start: bytes) -> None:
    assert goaway_in(Peer(greets=False).send(start)) == (0, PROTOCOL_ERROR)


STREAM_ERRORS = {
    "5.1 DATA after the end of the request": (frame(DATA, END_STREAM, 1) + frame(DATA, 0, 1), h2.STREAM_CLOSED),
    "5.1 HEADERS after the end of the request": (2 * opening(1, END_STREAM), h2.STREAM_CLOSED),
    "6.9.1 DATA beyond the window": (4 * frame(DATA, 0, 1, bytes(16_384)), FLOW_CONTROL_ERROR),
    "6.9.1 padding beyond the window": (256 * frame(DATA, h2.PADDED, 1, h2.padded(b"", 255)), FLOW_CONTROL_ERROR),
    "6.9.1 too large a window": (grant(1, NUMBER_MAX - h2.WINDOW_BYTES + 1), FLOW_CONTROL_ERROR),
    "8.1 trailers that do not end the request": (opening(1), PROTOCOL_ERROR),
}


@pytest.mark.parametrize("name", STREAM_ERRORS)
def test_a_stream_error_closes_only_its_stream(name: str) -> None:
    peer, (data, code) = Peer(), STREAM_ERRORS[name]
    peer.open(1), peer.open(3)
    assert peer.send(data) == [reset_frame(1, code)]
    assert peer.events[1][-1] == "closed" and list(peer.http.streams) == [3]


HARMLESS = {
    "4.2 a frame of 16,384 bytes": frame(0x77, payload=bytes(16_384)),
    "5.1 frames on a closed stream": frame(DATA, 0, 1, b"late") + grant(1, 1) + h2.reset(1) + opening(1, END_STREAM),
    "5.1 PRIORITY on an idle stream": frame(h2.PRIORITY, 0, 9, bytes(5)),
    "6.7 an acknowledgement of no ping": frame(h2.PING, ACK, 0, b"draining"),
    "6.8 GOAWAY with an unknown code and a text": frame(h2.GOAWAY, 0, 0, bytes(4) + b"\xff" * 4 + b"text"),
    "6.9 the largest windows": grant(0, NUMBER_MAX - h2.WINDOW_BYTES) + grant(3, NUMBER_MAX - h2.WINDOW_BYTES),
    "6.9 the reserved bit of an increment": grant(0, 1 << 31 | 1),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_frame_has_no_effect(name: str) -> None:
    peer = Peer()
    peer.open(3)
    assert not peer.send(HARMLESS[name])
    peer.open(5)
    assert peer.events == {3: [], 5: []}


def test_the_reserved_bit_of_a_stream_is_ignored() -> None:
    peer = Peer()
    peer.send(opening(1 << 31 | 1), frame(DATA, END_STREAM, 1 << 31 | 1, b"x"))
    assert peer.events == {1: [(b"x", True)]}


def test_trailers_end_a_request() -> None:
    peer = Peer()
    peer.send(opening(1), frame(DATA, 0, 1, b"x"), opening(1, END_STREAM))
    assert peer.events == {1: [(b"x", False), (b"", True)]}


def test_a_reset_discards_unsent_data_and_is_not_answered() -> None:
    peer = Peer()
    peer.send(settings({INITIAL_WINDOW_SIZE: 0}))
    peer.http.send_data(peer.open(1), b"unsent")
    assert not peer.send(grant(1, 6), h2.reset(1))
    assert peer.events == {1: ["closed"]} and peer.http.unsent_bytes == 0


def test_a_client_that_has_not_seen_the_settings_may_fill_exactly_the_default_window() -> None:
    peer = Peer(window_bytes=100)
    peer.open(1)
    assert not peer.send(3 * frame(DATA, 0, 1, bytes(16_384)), frame(DATA, 0, 1, bytes(16_383)))
    assert peer.send(frame(DATA, 0, 1, b"x")) == [reset_frame(1, FLOW_CONTROL_ERROR)]


def test_only_the_window_of_the_connection_grows_by_itself() -> None:
    peer = Peer(window_bytes=CONNECTION_WINDOW_BYTES)
    stream, size = peer.open(1), CONNECTION_WINDOW_BYTES // 4
    assert peer.send(size // 16_384 * frame(DATA, 0, 1, bytes(16_384))) == [(h2.WINDOW_UPDATE, 0, 0, size.to_bytes(4))]
    peer.http.grant(stream, 7)
    assert peer.output() == [(h2.WINDOW_UPDATE, 0, 1, (7).to_bytes(4))]


def test_processing_stops_at_the_budget_and_continues_in_order() -> None:
    peer = Peer()
    peer.http.feed(b"".join(frame(h2.PING, 0, 0, number.to_bytes(8)) for number in range(25)))
    for expected in range(10), range(10, 20), range(20, 25):
        assert peer.http.process(10, 0.0) == len(expected)
        assert [int.from_bytes(each.payload) for each in peer.output()] == list(expected)


def test_input_waits_while_too_much_output_has_not_been_taken() -> None:
    peer = Peer()
    stream = peer.open(1)
    while peer.http.output_bytes < OUTPUT_BYTES_MAX:
        peer.http.send_headers(stream, bytes(100_000))
    assert (h2.SETTINGS, ACK, 0, b"") not in peer.send(settings({}))
    assert peer.send() == [(h2.SETTINGS, ACK, 0, b"")]


def test_streams_take_turns_in_an_output_of_bounded_size() -> None:
    peer = Peer()
    peer.send(settings({INITIAL_WINDOW_SIZE: UNLIMITED}), grant(0, UNLIMITED))
    for stream in peer.open(1), peer.open(3):
        peer.http.send_data(stream, bytes(OUTPUT_BYTES))
    for expected in [], ["sent"]:
        assert [each.stream for each in peer.output()] == OUTPUT_BYTES // 16_384 // 2 * [1, 3]
        assert peer.events == {1: expected, 3: expected}
    assert not peer.http.has_output and peer.http.unsent_bytes == 0


@pytest.mark.parametrize("window", [0, 4, 5, h2.WINDOW_BYTES])
@pytest.mark.parametrize("flags", [0, END_STREAM])
def test_respond_sends_the_same_frames_as_the_separate_methods(window: int, flags: int) -> None:
    whole, separate = Peer(), Peer()
    for peer in whole, separate:
        peer.send(settings({INITIAL_WINDOW_SIZE: window}))
    for number in 1, 3:  # The first block of a connection is special.
        whole.http.respond(whole.open(number, flags), BLOCK, b"hello", TRAILERS)
        separate.http.send_headers(stream := separate.open(number, flags), BLOCK)
        separate.http.send_data(stream, b"hello")
        separate.http.end(stream, TRAILERS)
        assert whole.output() == separate.output()
        assert whole.send(grant(number, 5)) == separate.send(grant(number, 5))
    assert whole.events == separate.events and not whole.http.streams


def test_draining_accepts_streams_until_its_ping_is_acknowledged() -> None:
    peer = Peer()
    peer.http.drain()
    first, ping = peer.output()
    assert goaway_in([first]) == (NUMBER_MAX, h2.NO_ERROR)
    assert not peer.send(frame(h2.PING, ACK, 0, bytes(8)))
    stream = peer.open(1, END_STREAM)
    assert goaway_in(peer.send(frame(h2.PING, ACK, 0, ping.payload))) == (1, h2.NO_ERROR)
    assert not peer.send(opening(3), frame(DATA, END_STREAM, 3)) and list(peer.events) == [1]
    assert not peer.http.is_closed
    peer.http.end(stream, TRAILERS)
    assert peer.http.is_closed


def test_a_later_goaway_does_not_raise_the_last_stream() -> None:
    peer = Peer()
    peer.open(1)
    peer.http.refuse_streams()
    peer.send(opening(3))
    peer.http.close(ErrorCode.CANCEL)
    assert goaway_in(peer.output()) == (1, h2.CANCEL)


def test_a_small_block_in_too_many_frames_is_not_reported_as_too_large() -> None:
    output = Peer().send(frame(HEADERS, 0, 1), 64 * frame(CONTINUATION, 0, 1))
    assert output[-1].payload.endswith(b"the headers are divided into more than 64 frames")
