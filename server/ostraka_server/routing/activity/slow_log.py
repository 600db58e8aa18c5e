"""Logs slow requests, at a limited rate, with the time that they have spent in each phase."""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Final

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.logging_setup import Field, fields
from ostraka_server.replica.calls.call import NODE, Call
from ostraka_server.replica.calls.phases import Phase
from ostraka_server.routing.activity.records import printable, records_of

WINDOW_S: Final = 60.0

LINES_MAX = 30
CLIENT_LINES_MAX = 10
"""The number of lines in each window: in total, and for one user on one host."""

type Period = tuple[float, float]
"""A start and an end on the node's clock."""

log = logging.getLogger("ostraka.requests")


class SlowLog:
    """The log of the slow requests of one node."""

    def __init__(self) -> None:
        self.disk_waits: Callable[[], Iterable[Period]] = lambda: ()
        """Returns the recent periods in which the node has had a long wait for its disk."""
        self._window_ends = -inf
        self._lines = Counter[tuple[str, str]]()
        """The number of lines in this window, by user and host."""
        self._omitted = 0

    def add(self, call: Call, reply: Reply, now: float) -> None:
        """Log a slow call, or count it if the quota is used up. A batch is described by its first operation."""
        if not self._admit(call, now):
            self._omitted += 1
            return
        record = next(records_of(call, reply, now - call.received_at), None)
        if record is None:
            return

        peer = "(another node)" if call.client is NODE and call.forwarded else record.address
        line: dict[str, Field] = {
            "user": record.user or None,
            "peer": peer or None,
            "operation": record.spec.label,
            "operations": call.size,
            "key": next(map(printable, record.keys), None),
            "bytes": len(call.command) + reply.ByteSize(),
            "outcome": record.outcome.value,
        }
        reason = record.reply.error.detail.reason
        if reason and reason in Reason.values():
            line["reason"] = Reason.Name(reason)

        line["total_ms"] = round(1000 * record.seconds)
        spent = time_by_phase(call, now, list(self.disk_waits()))
        for phase in Phase:
            spent_ms = round(1000 * spent.get(phase, 0.0))
            if spent_ms:
                line[phase.value] = spent_ms

        if self._omitted:
            line["omitted"] = self._omitted
            self._omitted = 0
        log.info("slow request", extra=fields(**line))

    def _admit(self, call: Call, now: float) -> bool:
        if now >= self._window_ends:
            self._window_ends = now + WINDOW_S
            self._lines.clear()
        if self._lines.total() >= LINES_MAX:
            return False

        user, address = call.client.origin(0)
        client = user, address.rpartition(":")[0]
        if self._lines[client] >= CLIENT_LINES_MAX:
            return False
        self._lines[client] += 1
        return True


def time_by_phase(call: Call, now: float, disk_waits: Sequence[Period]) -> dict[Phase, float]:
    """Return the seconds that a call has spent in each phase. A wait for the disk holds up the queue and consensus."""
    spent = defaultdict[Phase, float](float)
    for phase, start, end in _phases(call, now):
        spent[phase] += end - start
        if phase in (Phase.QUEUE, Phase.CONSENSUS):
            overlap = sum(max(0.0, min(end, until) - max(start, since)) for since, until in disk_waits)
            spent[phase] -= overlap
            spent[Phase.DISK] += overlap
    return spent


def _phases(call: Call, now: float) -> Iterator[tuple[Phase, float, float]]:
    """Yield each phase of a call with its start and its end, the latest one first."""
    phase = call.phase
    end = now
    trail = call.trail  # A call adds to this linked list whenever it moves to a `DeadlineQueue` of another phase.
    while trail is not None:
        earlier_phase, changed_at, trail = trail
        yield phase, changed_at, end
        phase = earlier_phase
        end = changed_at
    yield phase, call.received_at, end
