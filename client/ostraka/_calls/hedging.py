"""Second tries: a read that waits for long is asked of another node as well, and the first answer counts.

1. A small read is asked again after `PATIENCE_S`. With `hedge=True` that comes early: once it waits longer than 95 of
100
   do.
2. A large one may take long by right. After `PATIENCE_S` its node is probed, and the read is asked again if that fails.
3. Further tries are a share of all reads, lest a slow cluster get more to do. What waits for a node that is left out is
   asked again in any case.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ostraka._routing.nodes import SILENT_S, Nodes
from ostraka._routing.retries import Budget
from ostraka.background import Background
from ostraka.balancing import Endpoint
from ostraka.clock import Clock, Timer
from ostraka.transport.connection import Connection, ConnectionPool, Pending
from ostraka.v1.common_pb2 import COMPACTED

PATIENCE_S: Final = SILENT_S
AGAIN_S: Final = 0.1
"""What is to be asked again and cannot be now is looked at again so much later."""
EARLY_MIN_S: Final = 0.005
"""Sooner a second try would cost more than it gains."""
SAMPLES: Final = 200
"""So many of the latest reads tell how long reads take."""
SAVED_MAX: Final = 10.0
"""So many further tries may come at once."""


@dataclass(slots=True, eq=False)
class _Read:
    node: Endpoint
    connection: Connection
    is_small: bool
    due: float
    tried: set[Endpoint] = field(default_factory=set)


class SecondTries:
    """Those of one client. It is told of each read: `begin`, then `end`."""

    def __init__(
        self,
        nodes: Nodes,
        connections: ConnectionPool,
        clock: Clock,
        *,
        early: bool,
        probe: Callable[[str], None],
    ) -> None:
        """`probe` has a node asked whether it is there."""
        self._nodes = nodes
        self._connections = connections
        self._clock = clock
        self._probe = probe
        self._budget = Budget(SAVED_MAX)
        self._under_way: dict[Pending, _Read] = {}
        self._timer: Timer | None = None
        self._look_at = 0.0
        self._background = Background()
        self._answered_elsewhere: set[Pending] = set()
        self._took: deque[float] | None = deque(maxlen=SAMPLES) if early else None
        self._patience = PATIENCE_S

    def begin(self, pending: Pending, node: Endpoint, connection: Connection, now: float, *, is_small: bool) -> None:
        """A read has left for a node."""
        due = now + (self._patience if is_small else PATIENCE_S)
        self._under_way[pending] = _Read(node, connection, is_small, due, {node})
        if self._timer is None or due < self._look_at:
            self._look_later(due)

    def end(self, pending: Pending, seconds: float) -> bool:
        """It ended, so many seconds later; whether by what the node itself said."""
        self._under_way.pop(pending, None)
        self._budget.earn()
        if self._took is not None:
            self._took.append(seconds)
        if pending in self._answered_elsewhere:
            self._answered_elsewhere.remove(pending)
            return False
        return True

    async def close(self) -> None:
        """Make none any more."""
        if self._timer is not None:
            self._timer.cancel()
        await self._background.cancel()

    def _look_later(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._look_at = when
        self._timer = self._clock.call_at(when, self._look)

    def _look(self) -> None:
        """Find the reads that have waited for too long."""
        if self._took is not None and len(self._took) == SAMPLES:
            self._patience = min(PATIENCE_S, max(EARLY_MIN_S, sorted(self._took)[SAMPLES * 95 // 100]))
        now, self._timer = self._clock.now(), None
        for pending, read in list(self._under_way.items()):
            if read.due <= now and not pending.answer.done():
                read.due = now + (PATIENCE_S if self._is_asked_again(pending, read, now) else AGAIN_S)
        if self._under_way:
            self._look_later(min(read.due for read in self._under_way.values()))

    def _is_asked_again(self, pending: Pending, read: _Read, now: float) -> bool:
        is_left_out = all(self._nodes.is_ejected(each.address) for each in read.tried)
        if not is_left_out and not read.is_small:
            self._probe(read.node.address)
            return False
        other = self._nodes.another(read.tried)
        if other is None or not (is_left_out or self._budget.spend()):
            return False
        read.tried.add(other)
        task = self._background.start(self._ask(other, pending, read))
        pending.answer.add_done_callback(lambda _: task.cancel())
        return True

    async def _ask(self, other: Endpoint, first: Pending, read: _Read) -> None:
        """Ask `other` too. Where it answers first, the read ends with that."""
        began = self._clock.now()
        connection = self._connections.to(other.address)
        second = connection.send(first.command, first.deadline, elsewhere=True)
        other.asked(began)
        try:
            reply = await second.answer
        except asyncio.CancelledError:  # another node has answered, or nobody waits any longer
            connection.withdraw(second)
            other.withdrawn()
            raise
        now = self._clock.now()
        if reply.WhichOneof("result") in (None, "error") and reply.error.detail.reason != COMPACTED:
            return other.failed()  # The first node may still succeed. Only a compaction is the same on every node.
        other.answered(now, now - began)
        self._nodes.was_silent(read.node, now)
        if not first.answer.done():
            self._answered_elsewhere.add(first)
            read.connection.withdraw(first)
            first.answer.set_result(reply)
