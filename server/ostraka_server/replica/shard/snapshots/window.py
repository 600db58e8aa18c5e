"""Limits the chunks that all groups of a node have requested from one other node.

The chunks share a link with the log entries from that node, so too many of them would delay writes.
The window therefore holds only about a round trip plus 100 ms of data.

A busy sender responds late even on a fast link, and so does one whose packets are retransmitted. One chunk at a time
would then take minutes per gigabyte. The fastest response shows how much the link can carry in a round trip plus
100 ms, and the window may hold that much despite the delay.
"""

from collections.abc import Callable
from math import inf
from typing import Protocol

from ostraka._protocol.transfer_size import QUEUE_S, TransferSize, window_target_s

CHUNKS_MAX = 24
"""The largest window. It carries 50 MB/s at 120 ms, and two of them fit into the request queue of any sender."""

TRANSFERS_MIN = 4
"""This many transfers can each have a chunk in flight, however small the window is, because a sender may be slow."""

BUSY_TARGET_S = 0.5
"""The longest duration of a request that is attributed to a busy sender. It bounds the queue if the link slows down."""


class Requester(Protocol):
    """A transfer that uses a window."""

    @property
    def in_flight(self) -> int:
        """The number of chunks that are expected to arrive soon."""

    def request_next(self) -> bool:
        """Request one more chunk if the transfer can use one, and return whether it did."""


class ChunkWindow:
    """Lets the transfers from one node request their chunks in turn."""

    def __init__(self, link_round_trip: Callable[[], float | None]) -> None:
        """Create a window of one chunk. `link_round_trip` returns None if the sender is too old to be measured."""
        self._link_round_trip = link_round_trip
        self._chunks = TransferSize(1, CHUNKS_MAX)
        """The size at which a request takes about a round trip plus `QUEUE_S`."""
        self._chunks_if_busy = TransferSize(1, CHUNKS_MAX)
        """The size at which a request takes `BUSY_TARGET_S`. It applies only up to `_carried_by_link`."""
        self._requesters: list[Requester] = []
        """The transfers, in the order of their next turns."""
        self._fastest_s = inf
        """The shortest duration of any request."""
        self._unqueued_s = inf
        """The duration of a request that waits behind no other chunk."""
        self._carried_by_link = 0.0
        """The number of chunks that the link can carry in a round trip plus `QUEUE_S`, or 0 if that is unknown."""

    @property
    def in_flight(self) -> int:
        """The number of chunks that all transfers expect."""
        return sum(requester.in_flight for requester in self._requesters)

    @property
    def is_used(self) -> bool:
        """Whether any transfer uses the window."""
        return bool(self._requesters)

    def add(self, requester: Requester) -> None:
        """Give a transfer the next turn. Call `fill` afterwards."""
        self._requesters.insert(0, requester)

    def remove(self, requester: Requester) -> None:
        """Pass the share of a transfer on to the others."""
        self._requesters.remove(requester)
        self.fill()

    def record(self, chunks: int, duration_s: float) -> None:
        """Adapt the window to a request that was the last of `chunks` in flight."""
        self._fastest_s = min(self._fastest_s, duration_s)
        self._unqueued_s = duration_s if chunks == 1 else min(self._unqueued_s, duration_s)

        # A lost packet adds one round trip to a chunk. Any further delay comes from a queue, a disk or a CPU.
        link_s = self._link_round_trip()
        lossless_s = self._fastest_s if link_s is None else link_s
        round_trip_s = min(self._unqueued_s, 2 * lossless_s)
        self._chunks.record(chunks, duration_s, window_target_s(round_trip_s))

        # With a known round trip, the window can follow the link. The sender's heartbeats also overtake its
        # chunks, so too large a window causes no election.
        if link_s is not None:
            self._chunks_if_busy.record(chunks, duration_s, BUSY_TARGET_S)
            # This is the time that the link needs for one chunk. Its lower bound already allows the largest window.
            transmission_s = max(self._fastest_s - link_s, QUEUE_S / CHUNKS_MAX)
            self._carried_by_link = (link_s + QUEUE_S) // transmission_s

    def fill(self) -> None:
        """Request chunks until the window is full, or until no transfer can use another one."""
        while (requester := self._request_one()) is not None:
            # The transfer has had its turn, and moves to the end.
            self._requesters.remove(requester)
            self._requesters.append(requester)

    def _size(self) -> float:
        return max(self._chunks.size, min(self._chunks_if_busy.size, self._carried_by_link))

    def _request_one(self) -> Requester | None:
        in_flight = self.in_flight
        size = self._size()
        for requester in self._requesters:
            may_exceed_size = in_flight < TRANSFERS_MIN and requester.in_flight == 0
            if (in_flight < size or may_exceed_size) and requester.request_next():
                return requester
        return None
