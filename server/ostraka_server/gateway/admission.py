"""Admission control, which decides which calls a node accepts, and the statistics of how calls ended.

Calls are limited in number, in bytes, and by their expected queueing delay. Little's law gives that delay as the calls
in flight divided by the completions per second. As in CoDel (Nichols and Jacobson, 2012), a burst is accepted, and
calls are rejected only if the burst is large or the delay has stayed above its target. `DESIGN.md` has the reasons.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import repeat
from math import inf
from typing import Protocol

from google.protobuf.message import DecodeError

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lease_pb2 import RenewRequest
from ostraka_server.calls.call import Call
from ostraka_server.calls.conditions import should_retry_separately
from ostraka_server.commands.table import BATCH, CHANGES, CROSS_SHARD_TXNS, GETS, RESERVE, SPECS, TXNS, WAIT
from ostraka_server.metrics.histogram import seconds

MIN_CALLS, MIN_BYTES = 400, 1 << 20
"""The queueing delay is ignored below this many calls and bytes in flight.

With less, batches would shrink, and a node with a slow disk or distant peers would be throttled for its latency. The
minimum also lets a node that has completed nothing recently measure its rate again.
"""

MIN_CALLS_OF_ANY_SIZE = 2
"""This many calls are accepted however large they are, so that one can be received while another is synced."""

BURST = 4
"""A burst of calls may be this many times larger than the sustained limit."""

WINDOW_S = 0.5
"""The interval over which the completion rate is measured. It is also the longest burst, and the time without
rejections after which another burst is accepted."""

SHARD_SHARE = 3
"""One of several shards may use this many times the capacity that is still free, which is at most 75 % of the total."""

DECODED_REJECTIONS_MAX = 5000
"""After this many calls were decoded and then rejected within one window, the node is flooded. It then saves the CPU
time for decoding, and rejects calls regardless of their shard."""

RENEWAL_BYTES_MAX = 16 << 20
"""The size of the renewals in flight, which is enough for 2,000,000 leases."""

_RENEW_TAG = Command(renew=RenewRequest()).SerializeToString()[:-1]
_TAG_OFFSET_MAX = 1024
"""Only the session and the user precede the request in a serialized command."""

OPERATIONS = tuple(spec.name for spec in SPECS.values() if spec is not BATCH and not spec.counted_as)
"""The values of the `operation` label. A command that carries several operations is counted as those operations."""

LONG_POLLS = frozenset((CHANGES.label, RESERVE.label, WAIT.label))
"""The operations that wait for an event. Their duration is not a latency, and their number is not a request rate."""

_REASONS = frozenset(Reason.values())


def is_renewal(command: bytes) -> bool:
    """Return whether a serialized command is a renewal. Nearly all others are recognized without being decoded."""
    if command.find(_RENEW_TAG, 0, _TAG_OFFSET_MAX) < 0:
        return False
    try:
        return Command.FromString(command).HasField("renew")
    except DecodeError:
        return False


class AdmissionLimits(Protocol):
    """The configured limits. See `config.Limits`."""

    @property
    def calls_in_flight_max(self) -> int: ...
    @property
    def calls_in_flight_bytes_max(self) -> int: ...
    @property
    def wait_ms_max(self) -> int: ...


@dataclass(slots=True)
class _Usage:
    """The calls in flight to one shard."""

    calls: int = 0
    size: int = 0
    parked: int = 0


class CallCounter(Protocol):
    """Counts admitted calls while they are in flight."""

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        """Count a command of `size` bytes that carries `calls` operations. It must be released exactly once."""

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        """Count the completion of a command."""

    def park(self, shard: int, calls: int) -> None:
        """Exclude calls that wait for a leader from the queueing delay. A negative number includes them again."""


class Renewals:
    """Counts the renewals of leases in flight. They have their own limits, and are never rejected for their delay."""

    def __init__(self, limits: AdmissionLimits) -> None:
        self._limits = limits
        self.in_flight = 0
        self.in_flight_bytes = 0

    def check(self, size: int) -> str | None:
        """Return the name and value of the limit that rejects a renewal of `size` bytes, or None."""
        if self.in_flight >= self._limits.calls_in_flight_max:
            return f"calls_in_flight_max ({self._limits.calls_in_flight_max}) for renewals"
        return f"RENEWAL_BYTES_MAX ({RENEWAL_BYTES_MAX})" if self.in_flight_bytes + size > RENEWAL_BYTES_MAX else None

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        self.in_flight += calls
        self.in_flight_bytes += size

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        self.admit(shard, -size, -calls)

    def park(self, shard: int, calls: int) -> None:
        """Do nothing, because the queueing delay of renewals is not measured."""


class Admission:
    """Counts a node's other calls in flight, in total and per shard. It has no clock; callers pass the time."""

    def __init__(self, limits: AdmissionLimits, now: float) -> None:
        self._limits = limits
        self.in_flight = 0
        self.in_flight_bytes = 0
        self._parked = 0
        self._shards: defaultdict[int, _Usage] = defaultdict(_Usage)
        self._window_began = now
        self._completed = self._decoded_rejections = 0  # In the current window.
        self._rates = (0.0, 0.0)  # The completions per second in the last two windows.
        self._target_calls = 0.0  # The number of calls that complete within `wait_ms_max`.
        self._congested_since = inf
        self._rejected_at = -inf

    def check_node(self, size: int, now: float, *, has_shards: bool = False) -> str | None:
        """Return the name and value of the limit that rejects an undecoded call of `size` bytes, or None.

        With several shards, a long delay may be the fault of one of them, and `check_shard` decides about it.
        """
        limits = self._limits
        if self.in_flight >= limits.calls_in_flight_max:
            return f"calls_in_flight_max ({limits.calls_in_flight_max})"
        if self.in_flight_bytes + size > limits.calls_in_flight_bytes_max:
            return f"calls_in_flight_bytes_max ({limits.calls_in_flight_bytes_max})"
        if self._is_congested(now) and (not has_shards or self._decoded_rejections >= DECODED_REJECTIONS_MAX):
            return f"wait_ms_max ({limits.wait_ms_max})"
        return None

    def check_shard(self, shard: int, now: float) -> str | None:
        """Return the limit that rejects a call to one of several shards, or None. `check_node` must have passed.

        No other shard counts for more than this one (max-min fairness), so a backlog elsewhere cannot exclude it.
        """
        limits, own = self._limits, self._shards.get(shard)
        if own is None:
            return None
        if own.calls >= SHARD_SHARE * (limits.calls_in_flight_max - self.in_flight):
            limit = f"calls_in_flight_max ({limits.calls_in_flight_max})"
        elif own.size >= SHARD_SHARE * (limits.calls_in_flight_bytes_max - self.in_flight_bytes):
            limit = f"calls_in_flight_bytes_max ({limits.calls_in_flight_bytes_max})"
        elif self._is_congested(now) and not self._is_short(
            sum(min(each.calls - each.parked, own.calls - own.parked) for each in self._shards.values()),
            sum(min(each.size, own.size) for each in self._shards.values()),
        ):
            limit = f"wait_ms_max ({limits.wait_ms_max})"
        else:
            return None
        self._decoded_rejections += 1
        return f"share of {limit} for this shard"

    @property
    def fullness(self) -> float:
        """The fraction of the node's capacity that is in use. Rejections start at 1."""
        limits = self._limits
        return max(
            self.in_flight / limits.calls_in_flight_max,
            self.in_flight_bytes / limits.calls_in_flight_bytes_max,
            (self.in_flight - self._parked) / max(self._target_calls, MIN_CALLS),
        )

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        self.in_flight += calls
        self.in_flight_bytes += size
        usage = self._shards[shard]
        usage.calls += calls
        usage.size += size

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        self.admit(shard, -size, -calls)
        self._completed += calls
        if not self._shards[shard].calls:
            del self._shards[shard]

    def park(self, shard: int, calls: int) -> None:
        self._parked += calls
        self._shards[shard].parked += calls

    def _is_short(self, calls: int, size: int) -> bool:
        """Return whether a queue of calls is so short that its delay is not limited."""
        return (calls < MIN_CALLS and size < MIN_BYTES) or calls < max(self._target_calls, MIN_CALLS_OF_ANY_SIZE)

    def _is_congested(self, now: float) -> bool:
        if now - self._window_began >= WINDOW_S:
            self._measure(now)
        queued = self.in_flight - self._parked
        if self._is_short(queued, self.in_flight_bytes):
            if now - self._rejected_at >= WINDOW_S:  # Otherwise the overload continues, and gets no new burst.
                self._congested_since = inf
            return False
        self._congested_since = min(self._congested_since, now)
        is_burst = queued < BURST * max(self._target_calls, MIN_CALLS) and self.in_flight_bytes < BURST * MIN_BYTES
        if is_burst and now - self._congested_since < WINDOW_S:
            return False
        self._rejected_at = now
        return True

    def _measure(self, now: float) -> None:
        self._rates = (self._rates[1], self._completed / (now - self._window_began))
        self._completed, self._decoded_rejections, self._window_began = 0, 0, now
        rate = sum(self._rates) / 2  # Two windows are averaged, because calls complete in batches.
        self._target_calls = rate * self._limits.wait_ms_max / 1000


class Tally:
    """Counts how calls ended since the process started. All labels come from the API, never from a client's data."""

    def __init__(self) -> None:
        # Known series start at 0, because Prometheus misses the first event of a counter that appears with value 1.
        self.operations: Counter[tuple[str, int]] = Counter({(operation, 0): 0 for operation in OPERATIONS})
        """The number of completed calls by operation and gRPC status code."""
        self.errors: Counter[Reason.ValueType] = Counter(dict.fromkeys(_REASONS, 0))
        """The calls that failed, by the reason of the error, except those in `rate_limited`."""
        self.rate_limited = Counter[str]()
        """The calls that a user's own limit rejected, by operation. They say nothing about the node's health."""
        self.seconds = {operation: seconds() for operation in OPERATIONS}
        """The latency of the admitted calls, by operation."""

    def without_long_polls(self) -> Counter[int]:
        """Return the number of completed calls by gRPC status code, leaving out long polls and rate-limited calls."""
        codes = Counter[int]()
        for (operation, code), count in self.operations.items():
            if operation not in LONG_POLLS:
                codes[code] += count - (self.rate_limited[operation] if code == Status.RESOURCE_EXHAUSTED else 0)
        return codes

    def end(self, call: Call, reply: Reply, seconds: float | None = None) -> None:
        """Count the reply to a call. `seconds` is its latency, or None if it was not admitted."""
        if call.is_shared and should_retry_separately(reply):  # Each operation is counted when it is retried.
            return
        replies = reply.batch.replies or repeat(reply)  # Each command of a batch has its own reply.
        for (spec, _), each in zip(call.requests, replies, strict=False):
            operation, calls = spec.label, call.size if spec.counted_as else 1
            if spec is GETS:
                calls = reply.range.count or calls  # The keys that did not fit are requested again.
            elif spec is TXNS or spec is CROSS_SHARD_TXNS:
                calls -= len(reply.txns.skipped)  # The client sends these again.
            self.count(operation, each, calls)
            if seconds is not None:
                self.seconds[operation].observe(seconds, calls)

    def count(self, operation: str, reply: Reply, calls: int = 1) -> None:
        """Count `calls` operations that got the same reply."""
        if not reply.HasField("error"):
            self.operations[operation, 0] += calls
            return
        error = reply.error
        self.operations[operation, error.code] += calls
        if error.detail.is_user_limit:
            self.rate_limited[operation] += calls
            return
        reason = error.detail.reason  # A node of another release may report an unknown reason.
        self.errors[reason if reason in _REASONS else Reason.REASON_UNSPECIFIED] += calls
