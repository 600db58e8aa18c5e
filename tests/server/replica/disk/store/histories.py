"""Generates random histories in the form of the deltas that a state machine writes to its store."""

from random import Random

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Delta, MachineState, Row
from ostraka_server.replica.disk.store import blocks, key_index, past, statements, store, verification, versions
from tests.server.past_rows import PastRow

LEAP = 10_000

MIXED_SIZES = (0, 1, 2, 16, 17, 24, 25, 2500, 5000)
"""Values on both sides of each of `SMALL_THRESHOLDS`, one that is divided between two tables, and one above a page."""

MIXED_LEASES = (0, 1, 0, (1 << 64) - 1, 0)


def use_small_pages(monkeypatch) -> None:
    """Make each loop of a store that works in pages, statements or blocks need several of them for a few rows."""
    monkeypatch.setattr(blocks, "BLOCK_ROWS_MAX", 3)
    monkeypatch.setattr(key_index, "_SUMMED_ROWS", 7)
    monkeypatch.setattr(past, "RUN_ROWS_MAX", 8)
    monkeypatch.setattr(past, "MERGED_ROWS_MAX", 16)
    monkeypatch.setattr(statements, "ROWS_MAX", 3)
    monkeypatch.setattr(store, "BATCH_BYTES", 6000)
    monkeypatch.setattr(store, "BATCH_ROWS", 4)
    monkeypatch.setattr(verification, "BATCH_ROWS", 4)
    monkeypatch.setattr(versions, "LOG_IDS_MAX", 7)
    monkeypatch.setattr(versions, "STATEMENT_BYTES_MAX", 4000)


def mixed_history(random: Random, keys: int) -> History:
    """Return a history with every kind of row."""
    return History(random, keys=keys, sizes=MIXED_SIZES, leases=MIXED_LEASES)


def some_delta(slot: int) -> Delta:
    """Return the first delta of an empty machine, with rows, old versions and a record."""
    history = History(Random(slot))
    history.slot = slot - 1
    return history.delta(40)


class History:
    """A history of `keys` keys, whose rows have one of the `sizes` and `leases`. Revisions occasionally jump."""

    def __init__(
        self, random: Random, *, keys: int = 12, sizes: tuple[int, ...] = (5,), leases: tuple[int, ...] = (0,)
    ) -> None:
        self.random = random
        self.keys = [b"key %03d" % number for number in range(keys)]
        self.rows: dict[bytes, Row] = {}
        self.revisions = [1]
        """All revisions so far."""
        self.slot = 0
        self._sizes = sizes
        self._leases = leases

    @property
    def revision(self) -> int:
        return self.revisions[-1]

    def delta(self, changes: int = 8) -> Delta:
        """Return the delta of the next slot, with `changes` puts and deletes and one record."""
        changed: dict[bytes, Row | None] = {}
        past: list[PastRow] = []
        for key in self.random.choices(self.keys, k=changes):
            self.revisions.append(self.revision + self.random.choice((1, 1, 2, LEAP)))
            if (before := self.rows.pop(key, None)) is not None:
                past.append(PastRow(*before, self.revision))
            if before is None or self.random.random() < 0.7:
                self.rows[key] = self._row(key, before)
            changed[key] = self.rows.get(key)
        self.slot += 1
        name = b"record %d" % self.random.randrange(4)
        records = {name: self.random.choice((None, b"", self.random.randbytes(9)))}
        return Delta(changed, past, records, MachineState(self.slot, self.revision, self.random.randbytes(16), HIGHEST))

    def _row(self, key: bytes, before: Row | None) -> Row:
        value = self.random.randbytes(self.random.choice(self._sizes))
        lease = self._leases[len(self.revisions) % len(self._leases)]
        if before is None:
            return Row(key, value, self.revision, self.revision, 1, lease)
        return Row(key, value, before.create_revision, self.revision, before.version + 1, lease)
