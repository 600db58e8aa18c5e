"""Tests that bulk data shares a connection fairly, fills it, and does not delay small messages."""

import itertools

import pytest

from ostraka_server.routing.peers import send_queue
from ostraka_server.routing.peers.frames import FrameReader, MalformedFrame
from ostraka_server.routing.peers.send_queue import REQUESTS, Reassembler, SendQueue
from ostraka_server.wire.replica_pb2 import Fragment, Frame
from tests.rigs.clocks import ManualClock

RATE = 2_000_000
WINDOW_BYTES = 32 << 10


class Link:
    """A queue and its window, which has a fixed size. The link carries `RATE` bytes per second."""

    def __init__(self):
        self.backlog_bytes = self.backlog_max = 0
        self.turn_bytes = WINDOW_BYTES // 4
        self.is_full = False
        self.frames = []
        self.waiting = []
        self.clock = ManualClock()
        self.queue = SendQueue(self, self.clock, itertools.count(1).__next__)

    def fits(self, size):
        return self.backlog_bytes + size <= WINDOW_BYTES

    def has_room(self):
        return self.fits(1)

    def wait(self, on_room):
        self.waiting = [on_room]

    def write(self, frame):
        if not self.is_full:
            self.frames += FrameReader().feed(frame)
            self.backlog_bytes += len(frame)
            self.backlog_max = max(self.backlog_max, self.backlog_bytes)
        return not self.is_full

    def send(self, lane, *messages):
        for message in messages:
            self.queue.add(lane, Frame(messages=[message]).SerializeToString())
        self.queue.flush()

    def run(self, seconds, step_s=0.002):
        for _ in range(round(seconds / step_s)):
            self.backlog_bytes = max(0, self.backlog_bytes - round(RATE * step_s))
            self.clock.advance(step_s)
            if self.waiting:
                self.waiting.pop()()

    def received(self):
        reassembler = Reassembler()
        frames = [reassembler.add(each.fragment) if each.HasField("fragment") else each for each in self.frames]
        return [message for frame in frames if frame is not None for message in frame.messages]


def test_a_large_message_fills_the_link_with_a_short_backlog():
    link = Link()
    link.send(1, bytes(RATE))
    link.run(1.02)
    assert (link.received(), link.backlog_bytes, link.queue.queued_bytes) == ([bytes(RATE)], 0, 0)
    assert link.backlog_max < 1.3 * WINDOW_BYTES


def test_lanes_keep_their_order_and_overtake_each_other():
    link = Link()
    link.send(1, b"a" * 500_000, b"b")
    link.send(2, b"c" * 100_000)
    link.send(REQUESTS, b"d")
    link.run(0.4)
    assert link.received() == [b"d", b"c" * 100_000, b"a" * 500_000, b"b"]
    assert [frame.sequence for frame in link.frames] == list(range(1, len(link.frames) + 1))


def test_nothing_bypasses_a_backlog():
    link = Link()
    link.send(1, bytes(RATE // 2))
    assert not link.queue.may_bypass(1)
    link.run(0.51)
    assert link.queue.may_bypass(1)


def test_the_longest_lane_is_dropped_except_for_requests_and_a_frame_that_has_begun(monkeypatch):
    monkeypatch.setattr(send_queue, "QUEUED_BYTES_MAX", 600_000)
    link = Link()
    link.send(1, *[b"a" * 100_000] * 3)
    link.send(2, b"b")
    link.send(REQUESTS, b"c" * 400_000)
    assert link.queue.drop_excess() == 2
    link.run(0.4)
    assert link.received() == [b"b", b"a" * 100_000, b"c" * 400_000]


def test_a_frame_that_cannot_be_written_empties_the_queue():
    link = Link()
    link.is_full = True
    link.send(REQUESTS, b"a", b"b")
    assert link.queue.queued_bytes == 0


@pytest.mark.parametrize("limit", ["UNFINISHED_BYTES_MAX", "UNFINISHED_LANES_MAX"])
def test_unfinished_frames_are_limited(monkeypatch, limit):
    monkeypatch.setattr(send_queue, limit, 1)
    reassembler = Reassembler()
    assert reassembler.add(Fragment(lane=1, data=b"a")) is None
    with pytest.raises(MalformedFrame, match="unfinished"):
        reassembler.add(Fragment(lane=2, data=b"a"))
