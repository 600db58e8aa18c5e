"""V1: replicas whose stores were not tampered with never differ in a comparison, and are never repaired.

V2: no store is found damaged in a run that has corrupted none.

Without this checker, a repair could hide a determinism bug from the others, and a false alarm would go unnoticed.
A rebuild could likewise hide a bug in the store.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

from ostraka_server.base.config import Check, Config
from ostraka_server.node.node import Node
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.services.consistency.comparison import Comparison
from ostraka_server.services.hosting.hosted_group import HostedGroup
from tests.simulation.faults import Fault
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.trace import Trace
from tests.simulation.violation import Violation

INTERVALS_MS = 0, 0, 0, 1000, 3000
"""The values of `check.interval_ms` among which a plan chooses."""


def with_comparisons(configs: list[Config], random: Random) -> list[Config]:
    """Return the configs of a run. In some runs, the rows are compared often enough to meet the faults."""
    check = Check(interval_ms=random.choice(INTERVALS_MS))
    return [replace(config, check=check) for config in configs]


@contextmanager
def only_injected_damage(trace: Trace) -> Iterator[None]:
    """Check V2 at the end of a run that has no other violation."""
    found, create = list[str](), DamagedStore.__init__

    def record(error: DamagedStore, name: str, detail: str) -> None:
        found.append(f"{name}: {detail}")
        create(error, name, detail)

    with patch.object(DamagedStore, "__init__", record):
        yield
    if found and not trace.counts[Fault.STORE_DECAY]:
        raise Violation("V2", f"a store is damaged, although none was corrupted: {found[0]}")


def forbid(node: Node, watch: Watch, trace: Trace) -> None:
    """End the run if this node, which does not run yet, finds rows that differ or begins a repair."""
    watched: Any = node
    create = watched._checker_for

    def checker_for(serving: object) -> object:
        checker = create(serving)
        compare, repair = checker._comparer.compare, checker._repairer.repair

        async def compared(hosted: HostedGroup, *key_range: bytes, **options: bool) -> object:
            result = await compare(hosted, *key_range, **options)
            if isinstance(result, Comparison):
                trace.counts["rows compared"] += result.is_complete
                if result.verdicts.differing and not watch.expects_divergence:
                    raise Violation("V1", f"the rows of group {hosted.group.id} differ: {result}")
            return result

        async def repaired(hosted: HostedGroup) -> object:
            if hosted.check.is_outvoted and not watch.expects_divergence:
                raise Violation("V1", f"{hosted.check.node} is about to repair group {hosted.group.id}")
            return await repair(hosted)

        checker._comparer.compare, checker._repairer.repair = compared, repaired
        return checker

    watched._checker_for = checker_for
