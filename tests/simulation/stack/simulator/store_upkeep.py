"""Varies the thresholds and the pace of the stores' upkeep, and counts the steps that have an effect."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

from ostraka_server.replica.disk.store import MemoryFactory, key_index, sweeping
from ostraka_server.replica.disk.store.layout import Ledger, Thresholds
from ostraka_server.replica.disk.store.scrub import Scrub
from ostraka_server.replica.shard.checkpoint import reclaimer
from tests.simulation.stack.simulator.disk import Disk

EVENTS = MERGED, SWEPT, SCRUBBED = "rows merged", "rows swept", "scrub step"


def draw_thresholds(random: Random) -> Thresholds:
    """Return thresholds that a store of a few keys reaches."""
    return Thresholds(
        one_tier_rows=random.choice((0, 0, 4, 20)),
        flush_rows=random.choice((1, 2, 8)),
        merge_rows=random.choice((1, 3, 50)),
        copied_bytes=random.choice((0, 4, 16, 1024)),
        step_bytes=random.choice((1, 64, 2048)),
        verified_bytes=random.choice((0, Thresholds().verified_bytes)),
    )


@contextmanager
def varied_upkeep(random: Random, counts: Counter[str]) -> Iterator[None]:
    """Give all stores random thresholds within this context, and count the `EVENTS`.

    Some runs have long pauses, so that requests and faults meet a store in the middle of a sweep.
    """
    scrub = Scrub.step

    def counted_scrub(*arguments: Any) -> bool:
        counts[SCRUBBED] += 1
        return scrub(*arguments)

    def counted(event: str, step: Callable[..., Any], total: str) -> Callable[..., Any]:
        """Wrap a step, so that it adds the change of the ledger's field `total` to the count of `event`."""

        def run(connection: Any, ledger: Ledger, *arguments: Any) -> Any:
            before = getattr(ledger, total)
            result = step(connection, ledger, *arguments)
            counts[event] += abs(getattr(ledger, total) - before)
            return result

        return run

    with ExitStack() as stack:
        for owner, name, value in (
            (MemoryFactory, "thresholds", draw_thresholds(random)),
            (sweeping, "GARBAGE_SHARE", random.choice((0.0, 0.0, 0.01, sweeping.GARBAGE_SHARE))),
            (reclaimer, "PAUSE_S", random.choice((reclaimer.PAUSE_S, 0.05))),
            (Disk, "scan_s", random.choice((0.02, 0.3, 1.0))),
            (key_index, "merge", counted(MERGED, key_index.merge, "recent_rows")),
            (sweeping, "step", counted(SWEPT, sweeping.step, "versions")),
            (Scrub, "step", counted_scrub),
        ):
            stack.enter_context(patch.object(owner, name, value))
        yield
