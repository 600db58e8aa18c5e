"""A brute-force linearizability check that tries every order and every subset of unknown writes. For tiny histories."""

from collections.abc import Iterator, Sequence

from ostraka.checking import Kind, Operation, Outcome


def is_linearizable(history: Sequence[Operation]) -> bool:
    """Return whether any order that respects real time explains all results in the history of one key."""
    must = [op for op in history if op.outcome is Outcome.OK]
    may = [op for op in history if op.outcome is Outcome.UNKNOWN and op.kind is not Kind.GET]
    return any(
        _explains(order)
        for choice in range(2 ** len(may))
        for order in _orders([*must, *(op for bit, op in enumerate(may) if choice >> bit & 1)])
    )


def _orders(operations: Sequence[Operation]) -> Iterator[list[Operation]]:
    """Yield every order that respects real time."""
    if not operations:
        yield []
    for first in operations:
        others = [op for op in operations if op is not first]
        if all(op.returned is None or op.returned >= first.call for op in others):
            yield from ([first, *rest] for rest in _orders(others))


def _explains(order: Sequence[Operation]) -> bool:
    """Return whether executing this order gives the recorded results, for some choice of the unreported revisions."""
    value: bytes | None = None
    changes: list[set[int]] = []  # The revisions reported for each change, in order.
    for op in order:
        existed = value is not None
        reported = set() if op.revision is None else {op.revision}
        if op.kind is Kind.GET:
            if op.value != value:
                return False
            if reported:
                changes[-1] |= reported
        elif op.kind is Kind.PUT:
            value = op.value
            changes.append(reported)
        else:
            if op.existed is not None and op.existed is not existed:
                return False
            if existed:
                value = None
                changes.append(reported)
    return _can_increase(changes)


def _can_increase(changes: Sequence[set[int]]) -> bool:
    """Return whether all changes can be given strictly increasing revisions, starting at 1."""
    known = [(place, next(iter(reported))) for place, reported in enumerate(changes, start=1) if reported]
    if any(len(reported) > 1 for reported in changes):
        return False
    steps = zip([(0, 0), *known], known, strict=False)
    return all(revision - before >= place - earlier for (earlier, before), (place, revision) in steps)
