"""Admission control, which decides which calls a node accepts, and the statistics of how calls ended.

Calls are limited in number and in bytes, which bounds their memory. `pacing.py` decides when an admitted call starts.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from itertools import repeat
from math import inf
from typing import Protocol

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.metrics.histogram import seconds
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.conditions import should_retry_separately
from ostraka_server.rules.commands.table import BATCH, CHANGES, CROSS_SHARD_TXNS, GETS, RESERVE, SPECS, TXNS, WAIT

FREE_CAPACITY_FACTOR = 3
"""A shard or a connection may use this many times the capacity that is still free, which is at most 75 % of it."""

DECODED_REJECTIONS_MAX = 5000
"""After this many calls were decoded and then rejected within one interval, the node is flooded. It then saves the CPU
time for decoding, and rejects the calls of a connection that has a full backlog regardless of their shard."""

FLOOD_INTERVAL_S = 0.5
"""The interval in which those rejections are counted."""

URGENT_BYTES_MAX = 16 << 20
"""The limit on the bytes in flight for each kind of urgent calls. It is enough to renew 2,000,000 leases."""

OPERATIONS = tuple(spec.name for spec in SPECS.values() if spec is not BATCH and not spec.counted_as)
"""The values of the `operation` label. A command that carries several operations is counted as those operations."""

LONG_POLLS = frozenset((CHANGES.label, RESERVE.label, WAIT.label))
"""The operations that wait for an event. Their duration is not a latency, and their number is not a request rate."""

_OK = 0
"""The gRPC status code of a success."""

_REASONS = frozenset(Reason.values())


class AdmissionLimits(Protocol):
    """The configured limits. See `config.Limits`."""

    @property
    def calls_in_flight_max(self) -> int: ...
    @property
    def calls_in_flight_bytes_max(self) -> int: ...
    @property
    def wait_ms_max(self) -> int: ...


@dataclass(slots=True)
class _ShardUsage:
    """The calls in flight to one shard."""

    calls: int = 0
    size_bytes: int = 0


class CallCounter(Protocol):
    """Counts admitted calls while they are in flight."""

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        """Count a command of `size` bytes that carries `calls` operations. It must be released exactly once.

        A command is admitted as a whole, so its operations may exceed a limit by `KEYS_TOGETHER_MAX`.
        """

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        """Count the completion of a command."""


class UrgentCalls:
    """Counts one kind of urgent calls in flight. They have their own limits, and never wait for other calls."""

    def __init__(self, limits: AdmissionLimits, kind: str) -> None:
        """Create the counter. `kind` names its calls in errors."""
        self._limits = limits
        self._kind = kind
        self.in_flight = 0
        self.in_flight_bytes = 0

    def check(self, size: int) -> str | None:
        """Return the name and value of the limit that rejects a call of `size` bytes, or None."""
        if self.in_flight >= self._limits.calls_in_flight_max:
            return f"calls_in_flight_max ({self._limits.calls_in_flight_max}) for {self._kind}"
        if self.in_flight_bytes + size > URGENT_BYTES_MAX:
            return f"URGENT_BYTES_MAX ({URGENT_BYTES_MAX}) for {self._kind}"
        return None

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        self.in_flight += calls
        self.in_flight_bytes += size

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        self.admit(shard, -size, -calls)


class Admission:
    """Counts the calls in flight that are not urgent, in total and per shard. Callers pass the time."""

    def __init__(self, limits: AdmissionLimits, has_several_shards: Callable[[], bool]) -> None:
        self._limits = limits
        self._has_several_shards = has_several_shards
        self.in_flight = 0
        self.in_flight_bytes = 0
        self._shards: defaultdict[int, _ShardUsage] = defaultdict(_ShardUsage)
        self._decoded_rejections = 0
        self._interval_end = -inf
        """The time after which `_decoded_rejections` is counted from 0 again."""

    def check_node(self, size: int) -> str | None:
        """Return the name and value of the limit that rejects an undecoded call of `size` bytes, or None."""
        limits = self._limits
        if self.in_flight >= limits.calls_in_flight_max:
            return f"calls_in_flight_max ({limits.calls_in_flight_max})"
        if self.in_flight_bytes + size > limits.calls_in_flight_bytes_max:
            return f"calls_in_flight_bytes_max ({limits.calls_in_flight_bytes_max})"
        return None

    def check_shard(self, shard: int) -> str | None:
        """Return the limit that rejects a call to one of several shards, or None. `check_node` must have passed."""
        free_calls, free_bytes = self.free(shard)
        if free_calls <= 0:
            return f"share of calls_in_flight_max ({self._limits.calls_in_flight_max}) for this shard"
        if free_bytes <= 0:
            return f"share of calls_in_flight_bytes_max ({self._limits.calls_in_flight_bytes_max}) for this shard"
        return None

    def free(self, shard: int) -> tuple[float, float]:
        """Return the number and the size of the further calls that a shard may have in flight."""
        calls = self._limits.calls_in_flight_max - self.in_flight
        size = self._limits.calls_in_flight_bytes_max - self.in_flight_bytes
        own = self._shards.get(shard)
        if own is None or not self._has_several_shards():
            return calls, size

        # Each further call also reduces the free capacity, so this solves `own + further = factor * (free - further)`.
        further_calls = (FREE_CAPACITY_FACTOR * calls - own.calls) / (FREE_CAPACITY_FACTOR + 1)
        further_bytes = (FREE_CAPACITY_FACTOR * size - own.size_bytes) / (FREE_CAPACITY_FACTOR + 1)
        return further_calls, further_bytes

    def count_decoded_rejection(self, now: float) -> None:
        """Record that a call was decoded only to be rejected."""
        if now >= self._interval_end:
            self._interval_end = now + FLOOD_INTERVAL_S
            self._decoded_rejections = 0
        self._decoded_rejections += 1

    def is_flooded(self, now: float) -> bool:
        """Return whether decoding the calls that are then rejected takes too much of the node's time."""
        return self._decoded_rejections >= DECODED_REJECTIONS_MAX and now < self._interval_end

    @property
    def fullness(self) -> float:
        """The fraction of the limits that is in use."""
        limits = self._limits
        return max(self.in_flight / limits.calls_in_flight_max, self.in_flight_bytes / limits.calls_in_flight_bytes_max)

    def admit(self, shard: int, size: int, calls: int = 1) -> None:
        self.in_flight += calls
        self.in_flight_bytes += size
        usage = self._shards[shard]
        usage.calls += calls
        usage.size_bytes += size

    def release(self, shard: int, size: int, calls: int = 1) -> None:
        self.admit(shard, -size, -calls)
        if not self._shards[shard].calls:
            del self._shards[shard]


class Tally:
    """Counts how calls ended since the process started. All labels come from the API, never from a client's data."""

    def __init__(self) -> None:
        # Known series start at 0, because Prometheus misses the first event of a counter that appears with value 1.
        self.operations: Counter[tuple[str, int]] = Counter({(operation, _OK): 0 for operation in OPERATIONS})
        """The number of completed calls by operation and gRPC status code, which is 0 for a success."""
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
                codes[code] += count
                if code == Status.RESOURCE_EXHAUSTED:
                    codes[code] -= self.rate_limited[operation]
        return codes

    def end(self, call: Call, reply: Reply, seconds: float | None = None) -> None:
        """Count the reply to a call. `seconds` is its latency, or None if it was not admitted."""
        if call.is_shared and should_retry_separately(reply):  # Each operation is counted when it is retried.
            return
        # Each command of a batch has its own reply, unless the batch has failed as a whole.
        replies = reply.batch.replies or repeat(reply)
        for (spec, _), own_reply in zip(call.requests, replies, strict=False):
            operation = spec.label
            calls = call.size if spec.counted_as else 1
            if spec is GETS:
                calls = reply.range.count or calls  # The keys that did not fit are requested again.
            elif spec is TXNS or spec is CROSS_SHARD_TXNS:
                calls -= len(reply.txns.skipped)  # The client sends these again.
            self.count(operation, own_reply, calls)
            if seconds is not None:
                self.seconds[operation].observe(seconds, calls)

    def count(self, operation: str, reply: Reply, calls: int = 1) -> None:
        """Count `calls` operations that got the same reply."""
        if not reply.HasField("error"):
            self.operations[operation, _OK] += calls
            return
        error = reply.error
        self.operations[operation, error.code] += calls
        if error.detail.is_user_limit:
            self.rate_limited[operation] += calls
            return
        reason = error.detail.reason  # A node of another release may report an unknown reason.
        self.errors[reason if reason in _REASONS else Reason.REASON_UNSPECIFIED] += calls
