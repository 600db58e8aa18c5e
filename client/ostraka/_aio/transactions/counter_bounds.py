"""The bounds of a transaction function's increments, which remain when the writes of their key are combined."""

from dataclasses import dataclass, replace
from operator import index

from ostraka.errors import OutOfBounds
from ostraka.txn import Increment, Operation
from ostraka.v1 import kv_pb2
from ostraka.v1.common_pb2 import OUT_OF_BOUNDS, ErrorDetail


@dataclass(frozen=True, eq=False)
class Bound(Operation[None]):
    """An operation that changes nothing, but fails its transaction if a counter plus `by` would be beyond `limit`."""

    key: bytes
    by: int
    limit: int
    is_min: bool

    writes = True

    @classmethod
    def of(cls, key: bytes, increment: Increment, total: int) -> Bound | None:
        """Return the bound that an increment can cross, if any. `total` is its sum with the earlier increments."""
        by = index(increment.by)
        is_decrease = by < 0
        limit = increment.min if is_decrease else increment.max
        if by == 0 or limit is None:
            return None
        return cls(key, total, index(limit), is_min=is_decrease)

    def margin(self, value: int) -> int:
        """Return the distance from the limit at which a counter of `value` would end. It is negative beyond it."""
        excess = value + self.by - self.limit
        return excess if self.is_min else -excess

    def check(self, value: int) -> None:
        """Raise OutOfBounds if a counter of `value` would end beyond the limit, as the nodes do."""
        if self.margin(value) < 0:
            side = "below the minimum" if self.is_min else "above the maximum"
            why = f"counter {self.key!r:.100} is {value}, so adding {self.by} would end {side} of {self.limit}"
            detail = ErrorDetail(reason=OUT_OF_BOUNDS, surely_not_done=True, key=self.key, number=value)
            raise OutOfBounds(why, detail=detail)

    def added_to(self, write: object) -> Increment | None:
        """Return the key's write with this bound, or None unless it is an increment that would make the same check."""
        if not isinstance(write, Increment) or write.by != self.by:
            return None
        if self.is_min:
            return replace(write, min=self.limit) if self.by < 0 else None
        return replace(write, max=self.limit) if self.by > 0 else None

    def put_into(self, operation: kv_pb2.Operation) -> None:
        request = operation.increment
        request.key = self.key
        request.by = self.by
        request.check_only = True
        if self.is_min:
            request.min = self.limit
        else:
            request.max = self.limit

    def result(self, response: kv_pb2.OperationResponse) -> None:
        return None

    def _single_key(self) -> bytes:
        return self.key
