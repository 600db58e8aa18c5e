"""Hedged reads: a slow read is also sent to another node, and the first response is used.

1. A small read is hedged after `HEDGE_AFTER_S`. With `hedge=True`, it is hedged as soon as it exceeds the p95 latency.
2. A large read can legitimately be slow. After `HEDGE_AFTER_S` its node is probed, and the read is hedged only if the
   probe fails.
3. Hedges are limited to a fraction of all reads, so that they do not overload a slow cluster. A read that waits for an
   ejected node is always hedged.
4. The second node is a voter of the read's shard if one is usable, because any other node may forward to the slow one.
5. A permanent rejection by the second node ends the read, as it would have if that node had been asked first. After
   any other failure, the read is soon hedged again, possibly at the same node.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ostraka._core.routing.nodes import SILENT_S
from ostraka._core.routing.retries import RetryBudget
from ostraka._core.routing.router import Router
from ostraka._transport.connection import Connection, ConnectionPool, Pending
from ostraka._util.background import Background
from ostraka._util.clock import Clock, Timer
from ostraka.balancing import Endpoint
from ostraka.errors import Permanent, ServerFault, from_wire
from ostraka.v1.exchange_pb2 import Reply

HEDGE_AFTER_S: Final = SILENT_S
RECHECK_S: Final = 0.1
"""The delay before a slow read is considered again for hedging (sending it to a second node)."""
EARLY_MIN_S: Final = 0.005
"""The minimum delay before a read is also sent to a second node. An earlier copy would cost more than it gains."""
SAMPLES: Final = 200
"""The number of recent reads from which the p95 latency is computed."""
BURST_MAX: Final = 10.0
"""The maximum number of reads in a burst that are hedged (also sent to a second node)."""


@dataclass(slots=True, eq=False)
class _MonitoredRead:
    """A read in flight, with the node and the connection to which it was first sent."""

    node: Endpoint
    connection: Connection
    key: bytes
    is_small: bool
    due: float
    """The time at which the read is next considered for hedging."""
    tried: set[Endpoint] = field(default_factory=set)
    """The nodes that have the read, including the first one."""


class HedgedReads:
    """Sends one client's slow reads to a second node as well (hedging), and uses the first response.

    Call `begin` when a read is sent and `end` when it ends.
    """

    def __init__(
        self,
        router: Router,
        connections: ConnectionPool,
        clock: Clock,
        *,
        early: bool,
        probe: Callable[[str], None],
    ) -> None:
        """Create the component that also sends slow reads to a second node (hedging).

        `early` enables hedging at the p95 latency. `probe` starts a health check of the node at an address.
        """
        self._router = router
        self._nodes = router.nodes
        self._connections = connections
        self._clock = clock
        self._probe = probe
        self._budget = RetryBudget(BURST_MAX)
        self._in_flight: dict[Pending, _MonitoredRead] = {}
        self._timer: Timer | None = None
        self._check_at = 0.0
        self._background = Background()
        self._answered_by: dict[Pending, Endpoint] = {}
        """The second node of each read that a hedge has completed, until `end` returns it."""
        self._latencies: deque[float] | None = deque(maxlen=SAMPLES) if early else None
        """The seconds that the recent reads took. Without `early`, they are not needed, and this is None."""
        self._delay_s = HEDGE_AFTER_S
        """The seconds after which a small read is hedged. With `early`, this follows the p95 latency."""

    def begin(
        self, pending: Pending, node: Endpoint, connection: Connection, key: bytes, now: float, *, is_small: bool
    ) -> None:
        """Start timing a read that was sent to `node`, so that it can also be sent to another node if it is slow."""
        due = now + (self._delay_s if is_small else HEDGE_AFTER_S)
        self._in_flight[pending] = _MonitoredRead(node, connection, key, is_small, due, {node})
        if self._timer is None or due < self._check_at:
            self._schedule(due)

    def end(self, pending: Pending, seconds: float) -> Endpoint | None:
        """Stop monitoring a read that took `seconds`. Return the other node that supplied its response, if any."""
        self._in_flight.pop(pending, None)
        self._budget.earn()
        if self._latencies is not None:
            self._latencies.append(seconds)
        return self._answered_by.pop(pending, None)

    def earn(self) -> None:
        """Record a read that was not monitored, which also adds to the budget for hedged reads."""
        self._budget.earn()

    async def close(self) -> None:
        """Stop hedging, and cancel the duplicate reads that are in flight to second nodes."""
        if self._timer is not None:
            self._timer.cancel()
        await self._background.cancel()

    def _schedule(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._check_at = when
        self._timer = self._clock.call_at(when, self._check)

    def _check(self) -> None:
        """Send each read that has waited too long for its response to a second node as well."""
        if self._latencies is not None and len(self._latencies) == SAMPLES:
            p95_s = sorted(self._latencies)[SAMPLES * 95 // 100]
            self._delay_s = min(HEDGE_AFTER_S, max(EARLY_MIN_S, p95_s))

        now = self._clock.now()
        self._timer = None
        for pending, read in list(self._in_flight.items()):
            if read.due <= now and not pending.answer.done():
                was_sent = self._hedge(pending, read, now)
                read.due = now + (HEDGE_AFTER_S if was_sent else RECHECK_S)
        if self._in_flight:
            self._schedule(min(read.due for read in self._in_flight.values()))

    def _hedge(self, pending: Pending, read: _MonitoredRead, now: float) -> bool:
        """Also send an overdue read to another node (hedge it), and return whether it was sent.

        Unless its nodes are ejected as unhealthy, the read must be small and within the budget for hedged reads.
        """
        are_all_ejected = all(self._nodes.is_ejected(node.address) for node in read.tried)
        if not are_all_ejected and not read.is_small:  # A large read can be slow at a healthy node.
            self._probe(read.node.address)
            return False

        # A node that is not a voter might forward the read to the slow one.
        other = self._nodes.another(read.tried, self._router.voters_of(read.key))
        if other is None:
            return False
        # The budget keeps the hedges from overloading a cluster in which all nodes are slow.
        if not are_all_ejected and not self._budget.spend():
            return False

        read.tried.add(other)
        task = self._background.start(self._send(other, pending, read))
        pending.answer.add_done_callback(lambda _: task.cancel())
        return True

    async def _send(self, other: Endpoint, first: Pending, read: _MonitoredRead) -> None:
        """Send a duplicate of a slow read to the node `other`, and use that node's response if it arrives first."""
        began = self._clock.now()
        connection = self._connections.to(other.address)
        second = connection.send(first.command, first.deadline, elsewhere=True)
        other.asked(began)
        try:
            reply = await second.answer
        except asyncio.CancelledError:  # Another node has responded, or the caller has stopped waiting.
            connection.withdraw(second)
            other.withdrawn()
            raise

        now = self._clock.now()
        if not _is_final(reply):  # The first node may still succeed.
            other.failed()
            read.tried.remove(other)
            read.due = now + RECHECK_S
            if self._timer is None or read.due < self._check_at:
                self._schedule(read.due)
            return

        other.answered(now, now - began)
        self._nodes.eject_if_silent(read.node, now)
        if not first.answer.done():
            self._answered_by[first] = other
            read.connection.withdraw(first)
            first.answer.set_result(reply)


def _is_final(reply: Reply) -> bool:
    """Return whether a reply has a result, or rejects the request itself."""
    if reply.WhichOneof("result") not in (None, "error"):
        return True
    error = from_wire(reply.error, write=False, origin="")
    return isinstance(error, Permanent) and not isinstance(error, ServerFault)
