"""Durability and availability checks: acknowledged writes survive, and writes keep being acknowledged.

These checks are weaker than linearizability. They need no search, so they always reach a verdict, and they report a
lost write as such instead of as a general ordering violation.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from ostraka._util.public import public
from ostraka.checking._calls import Outcome
from ostraka.checking._history import Kind, Operation
from ostraka.checking._text import encoded


@public("ostraka.checking")
class LostWrite(NamedTuple):
    """An acknowledged write that is missing, although no later write explains the key's final value."""

    write: Operation
    """The key's acknowledged write with the highest revision or, without revisions, the one that started last."""
    found: bytes | None
    """The key's final value, or None if the key was absent."""


@public("ostraka.checking")
class Gap(NamedTuple):
    """An interval in which no write was acknowledged. `begin` and `end` are seconds on the history's clock."""

    begin: float
    end: float

    @property
    def seconds(self) -> float:
        """The length in seconds of this interval without acknowledged writes."""
        return self.end - self.begin


def lost_writes(
    operations: Iterable[Operation], final: Mapping[bytes, bytes | None] | Mapping[str, bytes | str | None]
) -> list[LostWrite]:
    """Find keys with an acknowledged write whose final value does not come from a write that could be the last.

    A write cannot be the last if an acknowledged write of the same key was called after it returned, or has a higher
    revision.

    Args:
        operations: The recorded history.
        final: The store's entire content, read after all acknowledged operations. A missing key counts as absent.

    Returns:
        One `LostWrite` for each such key. The list is empty if no write was lost.
    """
    writes: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind is not Kind.GET and operation.outcome is not Outcome.FAILED:
            writes[operation.key].append(operation)
    contents = {encoded(key): encoded(value) for key, value in final.items() if value is not None}

    lost = []
    for key, key_writes in writes.items():
        found = contents.get(key)
        acknowledged = [write for write in key_writes if write.outcome is Outcome.OK]
        if acknowledged and found not in _possible_last_values(key_writes, acknowledged):
            latest = max(acknowledged, key=lambda write: (write.revision or 0, write.call))
            lost.append(LostWrite(latest, found))
    return lost


def longest_gap(operations: Iterable[Operation], begin: float, end: float) -> Gap:
    """Find the longest interval in which no write was acknowledged.

    The result measures unavailability only if the clients attempted writes during the whole period.

    Args:
        operations: The recorded history.
        begin: The start of the period to examine, in seconds on the history's clock.
        end: The inclusive end of that period.

    Returns:
        The longest gap. If several are equally long, the earliest is returned.

    Raises:
        ValueError: `end` is before `begin`.
    """
    if end < begin:
        raise ValueError(
            f"the end of the period to examine must not be before its begin; got begin={begin} and end={end}"
        )
    acknowledged = sorted(
        operation.returned
        for operation in operations
        if operation.kind is not Kind.GET
        and operation.outcome is Outcome.OK
        and operation.returned is not None
        and begin <= operation.returned <= end
    )
    gaps = [Gap(left, right) for left, right in pairwise([begin, *acknowledged, end])]
    return max(gaps, key=lambda gap: gap.seconds)


def _possible_last_values(writes: Sequence[Operation], acknowledged: Sequence[Operation]) -> set[bytes | None]:
    """Return the values that a key may hold after all its `writes`.

    A value is possible unless one of the `acknowledged` writes definitely took effect after the write of that value.
    """
    last_call = max(write.call for write in acknowledged)
    last_revision = max(write.revision or 0 for write in acknowledged)
    return {
        write.value
        for write in writes
        if (write.returned is None or write.returned >= last_call)
        and (write.revision is None or write.revision >= last_revision)
    }
