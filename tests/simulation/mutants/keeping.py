"""Bugs in how things are kept: what is counted wrongly, told too late, or given up too soon."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

from ostraka._calls.batcher import Batcher
from ostraka._calls.writer import Writer
from ostraka.errors import OutcomeUnknown
from ostraka.transport.connection import Connection
from ostraka.v1.exchange_pb2 import Reply
from ostraka.values import KeyValue
from ostraka_server.api.v1.exchange_service import _Stream
from ostraka_server.machine.sessions import Sessions
from ostraka_server.shard.reads.read_index import PendingReads
from tests.simulation.mutants.mutant import Patches
from tests.simulation.mutants.retrying import WAKES_AFTER_USES, after_doubts

WAKES_AFTER_CALLS = 30
"""Of a connection."""
WAKES_AFTER_BATCHES = 10
"""Of gets."""


def answers_stay_counted() -> Patches:
    """What the answers of a client take that has gone is counted for good: in the end hardly anybody is kept."""
    original = Sessions._remove

    def remove(self: Sessions, client: int) -> None:
        counted = self._bytes
        original(self, client)
        if self._uses > WAKES_AFTER_USES:
            self._bytes = counted

    return [patch.object(Sessions, "_remove", remove)]


def sent_calls_stay_counted() -> Patches:
    """A byte of each frame counts as queued for good: in the end the client refuses calls by itself."""
    original = Connection._next_frame

    def next_frame(self: Connection) -> Any:
        frame = original(self)
        self._queued_bytes += any(number > WAKES_AFTER_CALLS for number in self._unanswered)
        return frame

    return [patch.object(Connection, "_next_frame", next_frame)]


def unread_stays_counted() -> Patches:
    """What a client has not read when it goes counts for good: in the end nobody gets answers to reads."""
    original = _Stream.close

    def close(self: _Stream) -> None:
        self.unsent_bytes = 0
        original(self)

    return [patch.object(_Stream, "close", close)]


def full_answers_believed() -> Patches:
    """What did not fit into an answer to several gets is taken for missing."""
    original, batches = Batcher._send_gets, WeakKeyDictionary[Batcher, int]()

    async def send_gets(self: Batcher, keys: Sequence[bytes], timeout: float) -> Sequence[KeyValue | None]:
        batches[self] = batches.get(self, 0) + 1
        answers = await original(self, keys, timeout)
        missing = len(keys) - len(answers) if batches[self] > WAKES_AFTER_BATCHES else 0
        return [*answers, *[None] * missing]

    return [patch.object(Batcher, "_send_gets", send_gets)]


def reads_wait_for_ever() -> Patches:
    """A read that waits for a leader is not answered when its time is up."""
    original, reads = PendingReads.add, WeakKeyDictionary[PendingReads, int]()

    def add(self: PendingReads, call: Any) -> None:
        original(self, call)
        reads[self] = reads.get(self, 0) + 1
        if reads[self] >= 20:
            self._calls.add(call, self._next_number, inf)

    return [patch.object(PendingReads, "add", add)]


def doubt_at_once() -> Patches:
    """The SDK does not send a write again that is in doubt, though there is time."""
    original, awake = Writer._repeat, after_doubts()

    async def repeat(self: Writer, data: bytes, key: bytes, doubt: OutcomeUnknown, *more: Any) -> Reply:
        if awake(self):
            raise doubt
        return await original(self, data, key, doubt, *more)

    return [patch.object(Writer, "_repeat", repeat)]
