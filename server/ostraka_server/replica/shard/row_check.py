"""The findings and the progress of comparing one group's rows. `consistency/` performs the comparisons."""

import logging
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ostraka_server.base.logging_setup import fields

log = logging.getLogger("ostraka.group")


def majority_value[Value](
    values: Mapping[str, Value], voters: Collection[str | None], copies: Collection[str]
) -> Value | None:
    """Return the hash or digest that a majority of the voters has, or None. `values` has them by node.

    The unconfirmed `copies` count only if all voters agree, because each may merely repeat the error of its source.
    """
    votes = Counter(value for node, value in values.items() if node in voters)
    independent = Counter(value for node, value in values.items() if node in voters and node not in copies)
    for value, count in votes.items():
        if count == len(voters) or 2 * independent[value] > len(voters):
            return value
    return None


class Verdicts(NamedTuple):
    """The result of comparing one key range. A replica that is in neither field could not be judged."""

    agreeing: Collection[str]
    """The nodes whose replicas agree with a majority of the voters."""
    differing: Mapping[str, bool]
    """The nodes whose replicas differ from others, and whether a majority contradicts each."""


class RowMismatch(NamedTuple):
    """A replica's rows in [start, end) differed from those of other replicas. An `end` of b"" means unbounded."""

    start: bytes
    end: bytes
    slot: int
    is_outvoted: bool


@dataclass(slots=True)
class RowCheck:
    """The mismatches that this node has found in a group's rows, and the progress of the periodic comparison."""

    group: int
    mismatches: dict[str, RowMismatch] = field(default_factory=dict)
    """One range in which each replica differs, by node. It stands until that range is compared again."""
    matching_nodes: Collection[str] = ()
    """The nodes whose replicas agreed with the majority when a range with a mismatch was last compared."""
    hints: dict[str, tuple[bytes, bytes]] = field(default_factory=dict)
    """The ranges in which other nodes have found mismatches that this node has not confirmed yet."""
    compared_at_ms: int = 0
    """The Unix time at which the last periodic comparison was completed, or 0."""
    next_key: bytes = b""
    """The key at which the periodic comparison continues."""
    compared_keys: int = 0
    """The number of keys that this node has compared to confirm its copy, or before the removal of a voter."""

    @property
    def has_progress(self) -> bool:
        """Whether a periodic comparison has been completed, or has passed its first range."""
        return self.compared_at_ms != 0 or self.next_key != b""

    def record(self, start: bytes, end: bytes, slot: int, verdicts: Verdicts) -> None:
        """Update `mismatches` with the comparison of [start, end)."""
        repeats_mismatch = any(start == mismatch.start for mismatch in self.mismatches.values())
        if verdicts.differing or repeats_mismatch:
            self.matching_nodes = verdicts.agreeing

        for node in verdicts.agreeing:
            self._record_agreement(node, start, end)
        for node, is_outvoted in verdicts.differing.items():
            self._record_mismatch(node, RowMismatch(start, end, slot, is_outvoted))

    def _record_agreement(self, node: str, start: bytes, end: bytes) -> None:
        """Cut a range that agrees from the start of a node's mismatch, which ends when nothing of it is left."""
        known = self.mismatches.get(node)
        if known is None or known.start < start:
            return

        covers_rest = end == b"" or (known.end != b"" and known.end <= end)
        if covers_rest:
            del self.mismatches[node]
            log.info("replica's rows match the majority again", extra=fields(group=self.group, node=node))
        else:
            self.mismatches[node] = known._replace(start=max(known.start, end))

    def _record_mismatch(self, node: str, found: RowMismatch) -> None:
        """Keep and log a node's first mismatch, or the first in which a majority contradicts it."""
        known = self.mismatches.get(node)
        if known is None or (found.is_outvoted and not known.is_outvoted):
            self.mismatches[node] = found
            others = "those of the majority" if found.is_outvoted else "those of others, and no majority agrees"
            why = f"its rows differ from {others}: see `ostraka docs runbook#OstrakaReplicaDiverged`"
            log.error("replica diverged", extra=fields(group=self.group, node=node, slot=found.slot, why=why))
