"""Receives every finished or rejected command of a node, and passes its records to the views that want them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import GetRequest
from ostraka_server.activity.records import Record, Write, deleted_keys, records_of
from ostraka_server.activity.sampler import Sample, Sampler
from ostraka_server.activity.slow_log import SlowLog
from ostraka_server.calls.call import NODE, Call, Caller
from ostraka_server.calls.conditions import should_retry_separately
from ostraka_server.commands import table
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.commands.spec import CommandSpec

LARGE_DELETE_KEYS: Final = 1000
"""The number of keys from which a delete is reported."""

ROWS_PER_COST: Final = 4
"""A range read is sampled like one operation for this many returned keys. So is each KiB of any command."""

_DELETE_BYTES_MIN: Final = 7
"""The encoded size of the smallest delete in a transaction."""

_DELETING: Final = frozenset[CommandSpec[Any]](
    (table.DELETE, table.TXN, table.TXNS, table.CROSS_SHARD_TXNS, table.FENCED, table.REVOKE, table.BATCH)
)
_WRITING: Final = frozenset[CommandSpec[Any]]((*_DELETING, table.PUT, table.PUTS, table.LEASED_PUT, table.UPDATE))


class Incidents(Protocol):
    """Receives the requests that are always reported."""

    def deleted(self, record: Record, deletes: Sequence[Write]) -> None:
        """Report a large delete, or a delete of ranges whose outcome is unknown."""

    def throttled(self, client: Caller, rejection: Reply) -> None:
        """Report that a limit of a user has rejected a request. This is called for each such request."""


class Observer:
    """The one place that sees the requests of all clients of a node, whatever their protocol."""

    def __init__(self, clock: Clock) -> None:
        self.slow_s = inf
        """The duration from which a request is logged."""
        self.slow_log = SlowLog()
        self.incidents: Incidents | None = None
        self._clock = clock
        self._sampler = Sampler()
        self._examined = _DELETING | {table.RANGE}
        self._audited: list[tuple[bytes, bytes | None]] = []
        self._audit: Callable[[Record, Write], None] = lambda record, write: None

    @property
    def samples(self) -> Sequence[Sample]:
        """The sample of the recent operations."""
        return self._sampler.recent(self._clock.now())

    def audit(self, prefixes: Sequence[bytes], audit: Callable[[Record, Write], None]) -> None:
        """Call `audit` for each write that may change a key with one of the prefixes."""
        self._audited = [(prefix, after_prefix(prefix)) for prefix in prefixes]
        self._audit = audit
        if prefixes:
            self._examined |= _WRITING

    def end(self, call: Call, reply: Reply, now: float) -> None:
        """Note the reply to an admitted call. This runs for every request, so it only compares."""
        if now - call.received_at >= self.slow_s and not call.is_long_poll:
            self.slow_log.add(call, reply, now)
        if call.client is NODE:
            return

        cost = call.size + (len(call.command) >> 10)
        if call.spec in self._examined:
            if call.spec is table.RANGE:
                cost += len(reply.range.kvs) // ROWS_PER_COST
            elif not call.is_read:
                self._examine_write(call, reply, now)
        if not call.client.is_sampled:
            return

        sampler = self._sampler
        sampler.gap -= cost
        if sampler.gap <= 0.0 or now >= sampler.period_ends:
            self._sample(call, reply, cost, now)

    def reject(self, client: Caller, command: bytes, rejection: Reply) -> None:
        """Note a command that was not admitted. It may be malformed, and is decoded only if it is sampled."""
        now = self._clock.now()
        if client.is_sampled and self._count(client, rejection, 1, now):
            try:
                parsed = Command.FromString(command)
            except DecodeError:
                parsed = Command()
            call = Call(command, parsed, now, lambda _: None, received_at=now)
            call.client = client
            self._sample(call, rejection, 1, now)

    def note_request(self, client: Caller, key: bytes, size_bytes: int, rejection: Reply | None) -> None:
        """Note a request for `key` that the node executes with commands of its own, such as the take of a job."""
        now = self._clock.now()
        cost = 1 + (size_bytes >> 10)
        if self._count(client, rejection, cost, now):
            _, weight = self._sampler.choose(1, cost, now)
            record = Record(*client.origin(0), table.GET, GetRequest(key=key), rejection or Reply(), size_bytes, 0.0)
            self._sampler.add(record, weight, now)

    def _count(self, client: Caller, rejection: Reply | None, cost: int, now: float) -> bool:
        """Count a request that has no admitted call, and return whether it must be sampled."""
        if client is NODE:
            return False
        if rejection is not None and rejection.error.detail.is_user_limit and self.incidents is not None:
            self.incidents.throttled(client, rejection)

        self._sampler.gap -= cost
        return self._sampler.gap <= 0.0 or now >= self._sampler.period_ends

    def _sample(self, call: Call, reply: Reply, cost: int, now: float) -> None:
        if not call.size:  # An empty batch has no operations.
            return
        indexes, weight = self._sampler.choose(call.size, cost, now)
        if not (call.is_shared and should_retry_separately(reply)):
            for record in records_of(call, reply, now - call.received_at, indexes):
                self._sampler.add(record, weight, now)

    def _examine_write(self, call: Call, reply: Reply, now: float) -> None:
        seconds = now - call.received_at
        for record in records_of(call, reply, seconds) if self._audited else ():
            for write in filter(self._is_audited, record.writes):
                self._audit(record, write)

        if self.incidents is not None and _may_be_large_delete(call, reply):
            found = [(record, write) for record in records_of(call, reply, seconds) for write in record.writes]
            if deletes := [(record, write) for record, write in found if write.action in ("delete", "revoke")]:
                self.incidents.deleted(deletes[0][0], [write for _, write in deletes])

    def _is_audited(self, write: Write) -> bool:
        return any(
            (end is None or write.start < end) and (write.end is None or start < write.end)
            for start, end in self._audited
        )


def _may_be_large_delete(call: Call, reply: Reply) -> bool:
    if call.is_shared:  # Its operations are small, and belong to different clients.
        return False
    if reply.HasField("error"):
        return call.spec.deletes_ranges(call.request)
    if call.spec is table.TXNS or call.spec is table.CROSS_SHARD_TXNS:
        # These delete only single keys, so a batch is examined only if one of its transactions could be that large.
        if len(call.command) < _DELETE_BYTES_MIN * LARGE_DELETE_KEYS:
            return False
        return any(len(each.responses) >= LARGE_DELETE_KEYS for each in reply.txns.responses) and (
            deleted_keys(reply) >= LARGE_DELETE_KEYS
        )
    return deleted_keys(reply) >= LARGE_DELETE_KEYS
