"""The code's own bounds, so low in some runs that a small load reaches them; and which were reached.

Each is a constant of a module, lowered for all nodes and clients alike. A lowered one notices by itself that something
is compared with it that has come to it.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from random import Random
from types import ModuleType
from typing import Any
from unittest.mock import patch

from ostraka_server.shard.budgets import ApplyBudget
from tests.simulation.coverage import REACHED

LOWERED: Mapping[str, tuple[int, int]] = {
    "ostraka._calls.batcher.CALLS_MAX": (1, 5),
    "ostraka._calls.batcher.CALL_BYTES_MAX": (0, 20),
    "ostraka._leases.keepalive.RENEWED_TOGETHER_MAX": (1, 2),
    "ostraka._calls.writer.SPAN_MAX": (2, 20),
    "ostraka.transport.connection.FRAME_BYTES_MAX": (10, 300),
    "ostraka.transport.connection.FRAME_CALLS_MAX": (1, 4),
    "ostraka.transport.connection.UNANSWERED_CALLS_MAX": (3, 30),
    "ostraka_server.machine.lease.lessor.ENDED_MAX": (1, 2),
    "ostraka_server.machine.lease.leases.STALE_MAX": (0, 3),
    "ostraka_server.machine.lease.locks.FREE_MAX": (1, 2),
    "ostraka_server.machine.lease.locks.WAITERS_MAX": (1, 3),
    "ostraka_server.machine.mvcc.revision_times.POINTS_MAX": (4, 20),
    "ostraka_server.machine.sessions.SESSIONS_MAX": (2, 8),
    "ostraka_server.machine.sessions.SESSION_ANSWER_BYTES_MAX": (10, 500),
    "ostraka_server.peers.connections.MESSAGES_BYTES_MAX": (50, 500),
    "ostraka_server.shard.applier.BACKLOG_BYTES_MAX": (50, 1000),
    "ostraka_server.shard.budgets.APPLY_MS_MAX": (1, 4),
    "ostraka_server.shard.budgets.UNFLUSHED_BYTES_MAX": (5000, 50_000),
    "ostraka_server.driver.driver.DECIDED_BYTES_MAX": (50, 1000),
    "ostraka_server.shard.group.INBOX_BYTES_MAX": (500, 5000),
    "ostraka_server.shard.reads.local_reads.PAGES_MAX": (1, 1),
    "ostraka_server.shard.proposals.ENTRY_COMMANDS_MAX": (1, 4),
    "ostraka_server.shard.snapshots.sink.MESSAGES_MAX": (1, 2),
    "ostraka_server.shard.snapshots.source.REQUESTS_MAX": (1, 2),
    "ostraka_server.api.v1.exchange_service.ITERATION_CALLS_MAX": (1, 4),
    "ostraka_server.disk.store.blocks.BLOCK_ROWS_MAX": (2, 5),
    "ostraka_server.disk.store.past.MERGED_ROWS_MAX": (10, 30),
    "ostraka_server.disk.store.past.RUN_ROWS_MAX": (4, 20),
}
"""From where to where. Others have to fit to one another, or to what is configured."""

SHARE = 0.3
"""Of them are lowered at a time: all together would hide one another."""


class Bound(int):
    """A number that tells `reached` when what is compared with it is as large, or larger."""

    reached: Callable[[], object]

    def _meet(self, other: Any, answer: Any) -> Any:
        if answer is not NotImplemented and other >= int(self):
            self.reached()
        return answer

    def __lt__(self, other: Any) -> Any:
        return self._meet(other, int.__lt__(self, other))

    def __le__(self, other: Any) -> Any:
        return self._meet(other, int.__le__(self, other))

    def __gt__(self, other: Any) -> Any:
        return self._meet(other, int.__gt__(self, other))

    def __ge__(self, other: Any) -> Any:
        return self._meet(other, int.__ge__(self, other))

    def __eq__(self, other: object) -> Any:
        return self._meet(other, int.__eq__(self, other))

    __hash__ = int.__hash__


@contextmanager
def lowered(random: Random, reached: Counter[str]) -> Iterator[None]:
    """Some of them, while it is entered. `reached` counts how often each was."""
    with ExitStack() as stack:
        for place, (least, most) in LOWERED.items():
            number, is_lowered = random.randint(least, most), random.random() < SHARE
            if is_lowered:
                module, _, name = place.rpartition(".")
                bound = Bound(number)
                bound.reached = lambda name=name: reached.update((name + REACHED,))
                for each in _importers(module, name):
                    stack.enter_context(patch.object(each, name, bound))
                if name == "APPLY_MS_MAX":
                    stack.enter_context(patch.object(ApplyBudget, "charge", _charge_1_ms))
        yield


def _charge_1_ms(budget: ApplyBudget, since: float) -> None:
    """No simulated time passes within an iteration, so charge each entry a fixed time."""
    budget._spent_ms = int(budget._spent_ms) + 1  # Only a comparison with an integer reaches a `Bound`.


def _importers(module: str, name: str) -> list[ModuleType]:
    """The module, and those that have its constant under the same name."""
    constant = getattr(sys.modules[module], name)
    ours = [each for title, each in sorted(sys.modules.items()) if title.startswith("ostraka")]
    return [each for each in ours if getattr(each, name, None) is constant]
