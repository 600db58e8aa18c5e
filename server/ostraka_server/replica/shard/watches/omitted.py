"""Remembers the keys of the changes that a buffer has dropped, to prove that a watch of other keys has missed nothing.

A *record* covers one group of such changes. An *exact* record has all their keys. To save memory, it later becomes a
*coarse* record, which has only the lowest and the highest key, and is finally dropped.
"""

from collections import deque
from itertools import chain
from typing import NamedTuple

from ostraka_server.rules.machine import ChangedKeys, ChangeQuery, ScanBudget

RECORD_OVERHEAD_BYTES = 2048
"""The memory charged for a record, apart from its keys. It is too high on purpose, to limit the records in a search."""

RECORDS_PER_ROW = 4
"""The number of records that cost a search as much as one row. Their bounds usually show that they do not match."""


class _Record(NamedTuple):
    highest_revision: int
    """The highest revision in this record and in all earlier ones."""
    keys: ChangedKeys


class OmittedChanges:
    """Covers every change after a revision that one buffer has evicted or skipped."""

    def __init__(self, revision: int) -> None:
        self.size_bytes = 0
        self._after = revision
        """The records cover every omitted change after this revision."""
        self._through = revision
        """The highest revision in any record."""
        self._exact_bytes = 0
        self._exact = deque[_Record]()
        """The newer records, in order of arrival."""
        self._coarse = deque[_Record]()
        """The older records, which have only their bounds."""

    def add(self, keys: ChangedKeys) -> None:
        """Record changes that the buffer does not keep."""
        self._through = max(self._through, keys.through)
        self._exact.append(_Record(self._through, keys))
        self._exact_bytes += keys.exact_bytes
        self.size_bytes += keys.exact_bytes + _coarse_bytes(keys)

    def shrink(self) -> None:
        """Coarsen or drop one old record, so that exact keys get about half of the memory. A record must exist."""
        if self._coarse and 2 * self._exact_bytes <= self.size_bytes:
            keys = self._coarse.popleft().keys
            self._after = max(self._after, keys.through)
            self.size_bytes -= _coarse_bytes(keys)
            return

        record = self._exact.popleft()
        keys = record.keys
        self._exact_bytes -= keys.exact_bytes
        self.size_bytes -= keys.exact_bytes
        keys.coarsen()
        self._coarse.append(record)

    def unchanged_through(self, query: ChangeQuery, budget: ScanBudget) -> int:
        """Return the last of a query's revisions up to which it certainly selects no omitted change."""
        if query.after < self._after:  # No record covers these revisions, so any key may have changed.
            return query.after

        later = []
        for record in chain(reversed(self._exact), reversed(self._coarse)):
            if record.highest_revision <= query.after:
                break
            later.append(record.keys)
        budget.charge_rows(len(later) // RECORDS_PER_ROW)

        for keys in reversed(later):  # After a match in an old record, the newer ones need no search.
            through = keys.unchanged_through(query)
            if through < query.through:
                query = query._replace(through=through)
        return query.through


def _coarse_bytes(keys: ChangedKeys) -> int:
    return RECORD_OVERHEAD_BYTES + len(keys.lowest) + len(keys.highest)
