"""Limits the rows that a transaction reads. Exceeding the limit fails the transaction on every replica.

Everything here is part of the entry format. Only the rows and keys that exist in the state that is read are charged,
never the work that one replica needs to find them. `budget.py` measures that work, and decides no result.
"""

from collections.abc import Iterable, Iterator, Sequence

from ostraka_server.base.values import Row

_KEYS_PER_ROW = 64
"""The number of counted keys that are charged like one short row."""

_BYTES_PER_KEY = 64
"""The number of bytes in a row that are charged like one counted key."""


class LimitExceeded(Exception):
    """A transaction would read more than its `ScanLimit` allows."""


class ScanLimit:
    """The rows that the ranges and compares of one transaction may still read."""

    __slots__ = ("_keys_left",)

    def __init__(self, rows: int) -> None:
        self._keys_left = rows * _KEYS_PER_ROW

    def charge_row(self, row: Row) -> None:
        """Charge one row that was read. A long row counts as several."""
        self._keys_left -= _KEYS_PER_ROW + (len(row.key) + len(row.value)) // _BYTES_PER_KEY

    def charge_rows(self, rows: Sequence[Row]) -> None:
        """Charge each of these rows as `charge_row` does."""
        for_sizes = sum([(len(row.key) + len(row.value)) // _BYTES_PER_KEY for row in rows])
        self._keys_left -= _KEYS_PER_ROW * len(rows) + for_sizes

    def charge_count(self, keys: int) -> None:
        """Charge keys that were only counted."""
        self._keys_left -= keys

    def check(self) -> None:
        """Raise LimitExceeded if more was charged than the limit allows."""
        if self._keys_left < 0:
            raise LimitExceeded

    def within(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield `rows`, and charge each. Raises LimitExceeded."""
        for row in rows:
            self.charge_row(row)
            self.check()
            yield row
