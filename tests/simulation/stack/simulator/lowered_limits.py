"""Lowers the product's built-in limits so that a small load reaches them, and records which were reached.

Each limit is a module constant, and is lowered for all nodes and clients. A lowered limit detects when it is compared
with a value that has reached it.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from types import ModuleType
from typing import Any
from unittest.mock import patch

from ostraka_server.replica.shard.budgets import ApplyBudget
from tests.simulation.coverage import REACHED

LOWERED: Mapping[str, tuple[int, int]] = {
    "ostraka._core.calls.batcher.CALLS_MAX": (1, 5),
    "ostraka._core.calls.batcher.CALL_BYTES_MAX": (0, 20),
    "ostraka._core.leases.keepalive.RENEWED_TOGETHER_MAX": (1, 2),
    "ostraka._core.calls.write_sessions.SPAN_MAX": (2, 20),
    "ostraka._transport.connection.FRAME_BYTES_MAX": (10, 300),
    "ostraka._transport.connection.FRAME_CALLS_MAX": (1, 4),
    "ostraka._transport.connection.UNANSWERED_CALLS_MAX": (3, 30),
    "ostraka_server.rules.machine.lease.lessor.ENDED_MAX": (1, 2),
    "ostraka_server.rules.machine.lease.leases.STALE_MAX": (0, 3),
    "ostraka_server.rules.machine.lease.locks.FREE_MAX": (1, 2),
    "ostraka_server.rules.machine.lease.locks.WAITERS_MAX": (1, 3),
    "ostraka_server.rules.machine.mvcc.revision_times.POINTS_MAX": (4, 20),
    "ostraka_server.rules.machine.sessions.SESSIONS_MAX": (2, 8),
    "ostraka_server.rules.machine.sessions.SESSION_ANSWER_BYTES_MAX": (10, 500),
    "ostraka_server.routing.peers.connections.MESSAGES_BYTES_MAX": (50, 500),
    "ostraka_server.replica.shard.applier.BACKLOG_BYTES_MAX": (50, 1000),
    "ostraka_server.replica.shard.budgets.APPLY_MS_MAX": (1, 4),
    "ostraka_server.replica.shard.budgets.UNFLUSHED_BYTES_MAX": (5000, 50_000),
    "ostraka_server.replica.driver.driver.DECIDED_BYTES_MAX": (50, 1000),
    "ostraka_server.replica.shard.stepper.INBOX_BYTES_MAX": (500, 5000),
    "ostraka_server.replica.shard.reads.local_reads.PAGES_MAX": (1, 1),
    "ostraka_server.replica.shard.proposals.ENTRY_COMMANDS_MAX": (1, 4),
    "ostraka_server.replica.shard.snapshots.sink.MESSAGES_MAX": (1, 2),
    "ostraka_server.replica.shard.snapshots.source.REQUESTS_MAX": (1, 2),
    "ostraka_server.api.v1.exchange_service.ITERATION_CALLS_MAX": (1, 4),
    "ostraka_server.replica.disk.store.blocks.BLOCK_ROWS_MAX": (2, 5),
    "ostraka_server.replica.disk.store.past.MERGED_ROWS_MAX": (10, 30),
    "ostraka_server.replica.disk.store.past.RUN_ROWS_MAX": (4, 20),
    "ostraka_server.replica.shard.proposals.SMALL_RENEWAL_MAX": (0, 1),
    "ostraka_server.replica.shard.proposals.BULK_LEASES_MAX": (1, 3),
    "ostraka_server.rules.machine.lease.lessor.ENDED_BEFORE_COMMANDS_MAX": (0, 1),
    "ostraka_server.replica.driver.driver.LOG_BACKLOG_BYTES_MAX": (50, 1000),
    "ostraka_server.routing.gateway.pacing.WINDOW_BYTES_MIN": (2000, 8000),
}
"""The range of each lowered value. Other limits are left out because they depend on each other or on the config."""

SHARE = 0.3
"""The share of the limits that a run lowers. If all were lowered together, they would mask each other."""


class Bound(int):
    """An integer that calls `reached` when it is compared with an equal or greater value."""

    reached: Callable[[], object]

    def _observe(self, other: Any, result: Any) -> Any:
        if result is not NotImplemented and other >= int(self):
            self.reached()
        return result

    def __lt__(self, other: Any) -> Any:
        return self._observe(other, int.__lt__(self, other))

    def __le__(self, other: Any) -> Any:
        return self._observe(other, int.__le__(self, other))

    def __gt__(self, other: Any) -> Any:
        return self._observe(other, int.__gt__(self, other))

    def __ge__(self, other: Any) -> Any:
        return self._observe(other, int.__ge__(self, other))

    def __eq__(self, other: object) -> Any:
        return self._observe(other, int.__eq__(self, other))

    __hash__ = int.__hash__


@contextmanager
def lowered(random: Random, reached: Counter[str]) -> Iterator[None]:
    """Lower a random subset of the limits within this context. `reached` counts how often each is reached."""
    with ExitStack() as stack:
        for path, (least, most) in LOWERED.items():
            value = random.randint(least, most)
            if random.random() >= SHARE:
                continue

            module, _, name = path.rpartition(".")
            bound = Bound(value)
            bound.reached = partial(reached.update, [name + REACHED])
            for importer in _importers(module, name):
                stack.enter_context(patch.object(importer, name, bound))
            if name == "APPLY_MS_MAX":
                stack.enter_context(patch.object(ApplyBudget, "charge", _charge_1_ms))
        yield


def _charge_1_ms(budget: ApplyBudget, since: float) -> None:
    """No simulated time passes within an iteration, so charge each entry a fixed time."""
    budget._spent_ms = int(budget._spent_ms) + 1  # Only a comparison with an integer reaches a `Bound`.


def _importers(module: str, name: str) -> list[ModuleType]:
    """Return the module, and all modules that have imported its constant under the same name."""
    constant = getattr(sys.modules[module], name)
    candidates = [loaded for path, loaded in sorted(sys.modules.items()) if path.startswith("ostraka")]
    return [candidate for candidate in candidates if getattr(candidate, name, None) is constant]
