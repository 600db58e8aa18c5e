"""Decides which deletes of single keys count toward the limits of `prev_kv` at feature level 11.

Release 0.4 exempts such a delete while the first step of its entry has budget left. That budget depends on the rows
that a replica has flushed as soon as the entry has deleted a range, so two replicas of 0.4 can reach different results.
From level 12 on, every delete of a single key is exempt, and nothing here is used.

At level 11, the budget is charged for the rows that exist, as if all of them were flushed. The result equals
that of 0.4 wherever all replicas of 0.4 agree, and is the same on all replicas of later releases.
"""

from ostraka.v1.kv_pb2 import DeleteRequest
from ostraka_server.rules.commands.bounds import key_bounds
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.rows import Rows
from ostraka_server.rules.machine.mvcc.stepwise import Steps
from ostraka_server.rules.machine.mvcc.walk import Walk

EXEMPT_ROWS_MAX = 2048
EXEMPT_ROW_BYTES = 4096
"""The budget of 0.4 in rows, and the bytes of a value that cost as much as a row. Both are part of the entry format."""


class Exemption:
    """The budget within which the single deletes of one entry are exempt from the limits of `prev_kv`."""

    def __init__(self) -> None:
        self._bytes_left = EXEMPT_ROWS_MAX * EXEMPT_ROW_BYTES

    @property
    def has_ended(self) -> bool:
        """Whether further deletes of single keys count toward the limits."""
        return self._bytes_left <= 0

    def charge_delete(self, rows: Rows, request: DeleteRequest) -> Steps[None]:
        """Charge the rows that a delete is about to find, whether or not it succeeds."""
        if self.has_ended:
            return
        if not request.range_end:
            row = rows.get(request.key)
            if row is not None:
                self._bytes_left -= len(row.value)
            return

        walk = Walk(key_bounds(request.key, request.range_end), values=True)
        while True:
            part = walk.read(rows, ScanBudget(EXEMPT_ROWS_MAX))
            self._bytes_left -= sum(EXEMPT_ROW_BYTES + len(row.value) for row in part)
            if walk.rest is None or self.has_ended:
                return
            yield

    def charge_lease(self, keys: int, size: int) -> None:
        """Charge the keys of a lease that ends. Release 0.4 charges nothing for those that do not fit the budget."""
        cost = keys * EXEMPT_ROW_BYTES + size
        if not keys or cost <= self._bytes_left:
            self._bytes_left -= cost
