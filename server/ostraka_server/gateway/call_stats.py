"""How the calls of a node ended."""

from __future__ import annotations

from collections import Counter
from itertools import repeat

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.call import MANY, Call, divides
from ostraka_server.metrics.histogram import seconds

OPERATIONS = tuple(
    field.name for field in Command.DESCRIPTOR.oneofs_by_name["request"].fields if field.name not in (*MANY, "batch")
)
"""Many requests in one count as so many."""
_REASONS = frozenset(Reason.values())


class Tally:
    """Counted since the process started, by words of the API only: what a client sends adds no others."""

    def __init__(self) -> None:
        # What is known beforehand begins at 0: from a counter that appears at 1 nobody can tell the first event.
        self.operations: Counter[tuple[str, int]] = Counter({(operation, 0): 0 for operation in OPERATIONS})
        """By operation and gRPC status code."""
        self.refusals: Counter[Reason.ValueType] = Counter(dict.fromkeys(_REASONS, 0))
        """Those that were answered with an error, by its reason."""
        self.seconds = {operation: seconds() for operation in OPERATIONS}
        """From when a call was taken to its answer, by operation; refused ones were not taken."""

    def end(self, call: Call, reply: Reply, seconds: float | None = None) -> None:
        """A call is answered with it; where it was taken, after so long."""
        if call.is_shared and divides(reply):  # each is counted when it comes again
            return
        replies = reply.batch.replies or repeat(reply)  # the commands of a batch are answered each by itself
        for (kind, _), each in zip(call.parts, replies, strict=False):
            operation, calls = MANY.get(kind or "", kind or "none"), call.size if kind in MANY else 1
            if kind == "gets":
                calls = reply.range.count or calls  # those for which it had no room come again
            self.count(operation, each, calls)
            if seconds is not None:
                self.seconds[operation].observe(seconds, calls)

    def count(self, operation: str, reply: Reply, calls: int = 1) -> None:
        """So many calls are answered with it."""
        if not reply.HasField("error"):
            self.operations[operation, 0] += calls
            return
        error = reply.error
        self.operations[operation, error.code] += calls
        reason = error.detail.reason  # a node of another version may name one that is not known here
        self.refusals[reason if reason in _REASONS else Reason.REASON_UNSPECIFIED] += calls
