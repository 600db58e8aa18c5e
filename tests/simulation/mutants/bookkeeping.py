"""Bugs in bookkeeping: leaked counters, late responses, and retries that are abandoned too early."""

from collections.abc import Sequence
from math import inf
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

from ostraka._core.calls.batcher import Batcher, Read
from ostraka._core.calls.writer import Writer
from ostraka._protocol.values import KeyValue
from ostraka._transport.connection import Connection
from ostraka.errors import OutcomeUnknown
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.v1.exchange_service import _ExchangeStream
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.unsent import ResponseBacklog
from ostraka_server.replica.shard.reads.read_index import PendingReads
from ostraka_server.routing.gateway.pacing import Pacer
from ostraka_server.rules.machine.sessions import Sessions
from tests.simulation.mutants.mutant import Patches
from tests.simulation.mutants.retrying import WAKES_AFTER_USES, after_doubts

WAKES_AFTER_CALLS = 30
"""The number of calls on a connection after which a bug becomes active."""
WAKES_AFTER_BATCHES = 10
"""The number of batches of gets after which a bug becomes active."""


def results_stay_counted() -> Patches:
    """The saved results of a removed client still count towards the limit, which eventually evicts most sessions."""
    original = Sessions._remove

    def remove(self: Sessions, client: int) -> None:
        counted = self._bytes
        original(self, client)
        if self._uses > WAKES_AFTER_USES:
            self._bytes = counted

    return [patch.object(Sessions, "_remove", remove)]


def sent_calls_stay_counted() -> Patches:
    """One byte of each frame stays counted as queued, so the client eventually rejects calls locally."""
    original = Connection._next_frame

    def next_frame(self: Connection) -> Any:
        frame = original(self)
        self._queued_bytes += any(number > WAKES_AFTER_CALLS for number in self._unanswered)
        return frame

    return [patch.object(Connection, "_next_frame", next_frame)]


def unread_stays_counted() -> Patches:
    """The unread bytes of a closed stream stay counted, so eventually no client gets responses to reads."""
    original = _ExchangeStream.close

    def close(self: _ExchangeStream) -> None:
        self.unsent_bytes = 0
        original(self)

    return [patch.object(_ExchangeStream, "close", close)]


def finished_calls_stay_paced() -> Patches:
    """A call that succeeds leaves one byte in its pipeline's window, so eventually only one call runs at a time."""
    original = Pacer.leave

    def leave(self: Pacer, call: Call, *, has_succeeded: bool) -> None:
        if has_succeeded and call in self._running:
            pipeline, _ = self._running[call]
            pipeline.running_cost += 1
        original(self, call, has_succeeded=has_succeeded)

    return [patch.object(Pacer, "leave", leave)]


def sent_responses_stay_counted() -> Patches:
    """One byte of each response stays counted as unsent, so the node eventually delays all large reads."""
    original = ResponseBacklog.finish

    def finish(self: ResponseBacklog) -> None:
        self.unsent.size += self._sending_bytes > 0
        original(self)

    return [patch.object(ResponseBacklog, "finish", finish)]


def truncated_gets_reported_missing() -> Patches:
    """Keys that did not fit into the response to a batch of gets are reported as missing."""
    original, batches = Batcher._send_gets, WeakKeyDictionary[Batcher, int]()

    async def send_gets(
        self: Batcher, read: Read, keys: Sequence[bytes], timeout: float, **options: bool
    ) -> Sequence[KeyValue | None]:
        batches[self] = batches.get(self, 0) + 1
        results = await original(self, read, keys, timeout, **options)
        missing = len(keys) - len(results) if batches[self] > WAKES_AFTER_BATCHES else 0
        return [*results, *[None] * missing]

    return [patch.object(Batcher, "_send_gets", send_gets)]


def reads_wait_forever() -> Patches:
    """A read that waits for a leader gets no response at its deadline."""
    original, reads = PendingReads.add, WeakKeyDictionary[PendingReads, int]()

    def add(self: PendingReads, call: Any) -> None:
        original(self, call)
        reads[self] = reads.get(self, 0) + 1
        if reads[self] >= 20:
            self._calls.add(call, self._next_number, inf)

    return [patch.object(PendingReads, "add", add)]


def unknown_without_retry() -> Patches:
    """The SDK does not retry a write with an unknown outcome, although its deadline has not passed."""
    original, awake = Writer._repeat, after_doubts()

    async def repeat(self: Writer, data: bytes, key: bytes, doubt: OutcomeUnknown, *more: Any) -> Reply:
        if awake(self):
            raise doubt
        return await original(self, data, key, doubt, *more)

    return [patch.object(Writer, "_repeat", repeat)]
