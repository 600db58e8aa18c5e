"""Measures the work of reads, to divide them into short steps.

The work depends on a replica's store, flushes and disk, so it must never decide a result. `scan_limit.py` has the limit
that does.
"""

from ostraka_server.base.values import Window

ROW_COST = 64
"""The cost that a range scan is charged for reading one row, where counting one key costs 1.

Loading a row into Python and verifying it takes about 4 us, and counting a key about 0.1 us.
"""

ROW_S = 10e-6
"""Reading is charged by its duration if it takes longer than this per row, because the values are not in memory."""

_BYTES_COST_BITS = 6
"""The shift that converts a row's size to extra scan cost: 1 per 64 bytes, as reading 1 MiB takes about 1 ms."""

BLOCK_COST_ROWS = 8
"""Reading a block of old versions takes about as long as reading this many current rows."""

WINDOW_KEY_COST = 4
"""The cost of a stored key in a window, which is visited once to find the window and once to count or filter it."""

_CHANGE_COST = 16
"""The cost of examining one key of an overlay."""

_INDEXING_COST_ROWS = 512
"""The cost of one step of indexing an overlay."""


class ScanBudget:
    """Limits how many rows a range scan may read in one step, so that it does not block the event loop."""

    __slots__ = ("left",)

    def __init__(self, rows: int) -> None:
        self.left = rows * ROW_COST
        """The work that the scan may still do, where counting a key costs 1 and reading a row `ROW_COST`.

        Negative if exceeded.
        """

    @classmethod
    def unlimited(cls) -> ScanBudget:
        """Return a budget for a read that must run to completion in one step."""
        return cls(1 << 48)

    @property
    def is_spent(self) -> bool:
        return self.left < 0

    @property
    def seconds_left(self) -> float:
        """The time after which slow reads have spent the budget."""
        return self.left / ROW_COST * ROW_S

    def charge_rows(self, rows: int) -> None:
        """Subtract the cost of reading `rows` short rows from the scan's budget."""
        self.left -= rows * ROW_COST

    def charge_count(self, keys: int) -> None:
        """Subtract the cost of counting `keys` keys from the scan's budget."""
        self.left -= keys

    def charge_bytes(self, size: int) -> None:
        """Subtract the cost of reading `size` bytes from the scan's budget."""
        self.left -= size >> _BYTES_COST_BITS

    def charge_window(self, window: Window | None) -> None:
        """Subtract the cost of finding a window and of examining its keys, or of indexing changes if it is None."""
        if window is None:
            self.charge_rows(_INDEXING_COST_ROWS)
        else:
            self.left -= _CHANGE_COST * window.changes + WINDOW_KEY_COST * window.keys
            self.charge_bytes(window.size)
